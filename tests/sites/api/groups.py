"""Starts the ranks of a site as forked processes, and has the model that most tests of `grapevine.Gossip` train."""

import json
import os
import pickle
import sys
import tempfile
import time
import traceback
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn

from grapevine.launch.forking.forkserver import context
from grapevine.sites.api.shards import is_sharded
from grapevine.system.own_process import exit_at_once
from tests.sites.api.forked_daemon import fork_first_daemon

PATIENCE_SECONDS: Final = 150.0
_RANDOM: Final = torch.Generator().manual_seed(0)
Y: Final = torch.arange(3000) % 6
X: Final = torch.randn(6, 16, generator=_RANDOM)[Y] + torch.randn(3000, 16, generator=_RANDOM)


class Group:
    """Runs `work(*arguments)` in each rank. With 0 ranks, it runs in one process without a process group."""

    def __init__(self, folder: Path, ranks: int, work: Callable[..., object], *arguments: object) -> None:
        self._folder = Path(tempfile.mkdtemp(dir=folder))
        (self._folder / "log").touch()
        self.processes = [
            context().Process(target=_run, args=(self._folder, number, ranks, work, arguments))
            for number in range(ranks or 1)
        ]
        for each in self.processes:
            each.start()

    @property
    def output(self) -> str:
        return (self._folder / "log").read_text()

    def wait_until(self, is_done: Callable[[], object]) -> None:
        until = time.monotonic() + PATIENCE_SECONDS
        while True:
            may_come = time.monotonic() < until and any(each.is_alive() for each in self.processes)
            if is_done():
                return
            assert may_come, self.output
            time.sleep(0.05)

    def wait_for(self, text: str) -> None:
        self.wait_until(lambda: text in self.output)

    def results(self) -> list[Any]:
        """Wait for the end of all ranks, and return their results."""
        self.wait_until(lambda: not any(each.is_alive() for each in self.processes))
        assert not any(each.exitcode for each in self.processes), self.output
        return [pickle.loads((self._folder / str(number)).read_bytes()) for number in range(len(self.processes))]

    def kill(self) -> None:
        for each in self.processes:
            each.kill()
            each.join()

    def wait_for_orphan(self) -> None:
        """Wait until the daemon of a dead site has left its run."""
        until = time.monotonic() + PATIENCE_SECONDS
        with suppress(FileNotFoundError, ProcessLookupError, ValueError):  # it is gone, or was never started
            status = Path(f"/proc/{int((self._folder / 'daemon').read_text())}/status")
            while not self.processes[0].is_alive() and "zombie" not in status.read_text():
                assert time.monotonic() < until, self.output
                time.sleep(0.05)


type StartGroup = Callable[..., Group]


@contextmanager
def groups(folder: Path) -> Iterator[StartGroup]:
    earlier: list[Group] = []
    with ExitStack() as started:

        def start(*arguments: Any) -> Group:
            for each in earlier:  # a fork starts so quickly that it would meet them
                each.wait_for_orphan()
            earlier.append(group := Group(folder, *arguments))
            started.callback(group.kill)
            return group

        yield start


def _run(folder: Path, number: int, ranks: int, work: Callable[..., object], arguments: tuple[object, ...]) -> None:
    os.environ.update(GLOO_SOCKET_IFNAME="lo", XDG_STATE_HOME=str(folder.parent), TMPDIR=str(folder))
    os.chdir(folder.parent)
    log = os.open(folder / "log", os.O_WRONLY | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    sys.stdout = sys.stderr = open(log, "w", buffering=1)  # noqa: SIM115
    try:
        if not number:
            (folder / "daemon").write_text(str(fork_first_daemon()))
        if ranks:
            backend = "nccl" if "cuda" in arguments else "gloo"
            dist.init_process_group(backend, f"file://{folder}/store", rank=number, world_size=ranks)
        (folder / str(number)).write_bytes(pickle.dumps(work(*arguments)))
        if ranks:
            dist.barrier()
    except BaseException:
        traceback.print_exc()
        exit_at_once(1)
    exit_at_once(0)


def wait_for_state(port: int, is_done: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    """Return the first state of a site's web page for which `is_done` holds."""
    until = time.monotonic() + PATIENCE_SECONDS
    while True:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/state", timeout=60) as reply:
            state: dict[str, Any] = json.load(reply)
        if is_done(state):
            return state
        assert time.monotonic() < until, state
        time.sleep(0.1)


def rank() -> int:
    return dist.get_rank() if dist.is_initialized() else 0


def network(layout: str = "plain", *, seed: int = 0, device: torch.device | str = "cpu") -> nn.Module:
    """Return a model whose hidden size is divisible by no number of ranks."""
    torch.manual_seed(seed)
    return wrapped(nn.Sequential(nn.Linear(16, 37), nn.ReLU(), nn.Linear(37, 6)).to(device), layout)


def wrapped(model: nn.Module, layout: str) -> nn.Module:
    if layout == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(next(model.children()))
        fully_shard(model)
    return nn.parallel.DistributedDataParallel(model) if layout == "ddp" else model


def whole(tensor: Any) -> Tensor:
    result: Tensor = (tensor.full_tensor() if is_sharded(tensor) else tensor).detach()
    return result.cpu()


def flat(model: nn.Module) -> Tensor:
    return torch.cat([whole(each).flatten().float() for each in model.state_dict().values()])


def loss_of(model: nn.Module, rows: Tensor) -> Tensor:
    like = next(model.parameters())
    return nn.functional.cross_entropy(model(X[rows].to(like.device, like.dtype)), Y[rows].to(like.device))


def random_rows(seed: int, step: int, size: int = 8) -> Tensor:
    return torch.randint(len(X), (size,), generator=torch.Generator().manual_seed(seed + 9 * step + rank()))


def train_on(model: nn.Module, optimizer: torch.optim.Optimizer, rows: Tensor) -> None:
    optimizer.zero_grad()
    torch.autograd.backward(loss_of(model, rows))
    optimizer.step()
