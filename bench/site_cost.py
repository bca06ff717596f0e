"""Measure what `grapevine.Gossip` adds to a training loop, and how much it mixes.

    python bench/site_cost.py           # steps and links: about four minutes; the host should be idle
    python bench/site_cost.py memory    # about four minutes

steps: each layout trains a stack of linear layers with AdamW, first alone and then with `Gossip`. The other site makes no steps, so
it needs a core only to mix.
links: two sites learn a random function, over the loopback interface and over a slow link. The slow link needs root and `tc`.
memory: the growth of the peak from a small to a large model, for all ranks and the daemon. It needs Linux.
"""

import argparse
import json
import os
import re
import secrets
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import mean
from typing import Any, Final

import torch
import torch.distributed as dist
from support import slow_links
from support.peak_memory import PeakMemory
from torch import Tensor, nn

import grapevine
from grapevine.launch.addresses import free_address, is_used

WIDTH: Final = 1000
LAYOUTS: Final = {"plain": 1, "ddp": 2, "fsdp": 2}
#: The seconds of the steps alone, of the first steps with `Gossip`, and of the measured ones.
ALONE, WARM_UP, MEASURED = 4.0, 5.0, 16.0
#: The steps of a run over a link, and how long each sleeps, as if a device computed it.
STEPS, SLEEP = 300, 0.04
SLOW_MBIT: Final = 100


def say(*values: object) -> None:
    print(json.dumps(values), flush=True)


def timed_rank(layout: str, layers: int, address: str, rank: int, folder: str) -> None:
    """Print the seconds of a step without and with `Gossip`. With the layout "idle", only wait for the end of the other site."""
    if is_group := LAYOUTS.get(layout, 1) > 1:
        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=LAYOUTS[layout])
    model: nn.Module = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)))
    for each in (*model.children(), model) if layout == "fsdp" else ():
        from torch.distributed.fsdp import fully_shard

        fully_shard(each)
    model = nn.parallel.DistributedDataParallel(model) if layout == "ddp" else model
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)

    def train(seconds: float) -> float:
        began, count, goes_on = time.monotonic(), 0, torch.ones(1)
        while goes_on:
            optimizer.zero_grad()
            inputs = torch.randn(8, WIDTH)
            (model(inputs) - inputs).square().mean().backward()
            optimizer.step()
            count, goes_on[0] = count + 1, time.monotonic() < began + seconds
            if is_group:
                dist.broadcast(goes_on, 0)
        return (time.monotonic() - began) / count

    for weight in model.parameters():  # the gradients of the first layers would otherwise be denormal, and slow
        weight.detach().mul_(3**0.5)
    if layout == "idle":
        with grapevine.Gossip(model, optimizer, address, peers=2, metrics_port=-1):
            sys.stdin.read()
        return
    train(1.0)
    say(train(ALONE))
    sys.stdin.readline()
    with grapevine.Gossip(model, optimizer, address, peers=2, metrics_port=-1):
        train(WARM_UP)
        say(train(MEASURED))
        sys.stdin.read()


def learning_site(number: int, address: str, folder: str) -> None:
    """Print the seconds of a step, the models that the edge has carried per step after a warm-up, and the held-out loss."""
    torch.manual_seed(0)
    teacher = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 10)).requires_grad_(False)
    hidden = [each for _ in range(6) for each in (nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH), nn.ReLU())]
    model, held_out = nn.Sequential(nn.Linear(32, WIDTH), *hidden, nn.Linear(WIDTH, 10)), torch.randn(4000, 32)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-4, fused=True)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)

    def loss_of(inputs: Tensor) -> Tensor:
        return nn.functional.cross_entropy(model(inputs), teacher(inputs).argmax(1))

    def metric(text: str, name: str) -> float:
        return sum(map(float, re.findall(rf"^grapevine_{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE)))

    torch.manual_seed(1 + number)
    options: dict[str, Any] = {"secret_file": f"{folder}/secret"}
    log = Path(folder, f"log{number}")  # it names the page, which listens on the loopback interface
    os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT), 2)
    times, models, exchanges = list[float](), list[float](), 0.0
    with grapevine.Gossip(model, optimizer, address, scheduler=scheduler, peers=2, **options) as gossip:
        page = re.findall(r"http://([\w.]+:\d+)", log.read_text())[0]
        for _ in gossip.steps(STEPS):
            optimizer.zero_grad()
            torch.autograd.backward(loss_of(torch.randn(16, 32)))
            time.sleep(SLEEP)
            optimizer.step()
            scheduler.step()
            times.append(time.monotonic())
            if len(times) % 20 == 0:
                with urllib.request.urlopen(f"http://{page}/metrics", timeout=30) as reply:
                    text = reply.read().decode()
                before, exchanges = exchanges, metric(text, "neighbor_exchanges_total")
                models.append((exchanges - before) / max(metric(text, "slices_per_model"), 1) / 20)
    with torch.no_grad():
        say((times[-1] - times[0]) / (len(times) - 1), mean(models[len(models) // 3 :]), float(loss_of(held_out)))


class Processes:
    """Runs functions of this file in processes that share a folder."""

    def __init__(self, stack: ExitStack) -> None:
        self.folder, self._stack = stack.enter_context(tempfile.TemporaryDirectory()), stack
        self._log = stack.enter_context(Path(self.folder, "log").open("w"))  # noqa: SIM115

    def start(self, work: Callable[..., None], *arguments: object, host: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        variables = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "XDG_STATE_HOME": self.folder}
        words = [*host, sys.executable, __file__, "--run", json.dumps([work.__name__, *arguments, self.folder])]
        process = subprocess.Popen(
            words, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._log
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def read(self, process: subprocess.Popen[bytes]) -> list[float]:
        assert process.stdout is not None
        if not (line := process.stdout.readline()):
            raise SystemExit("".join(each.read_text() for each in Path(self.folder).glob("log*")))
        return [*json.loads(line)]


@contextmanager
def processes() -> Iterator[Processes]:
    with ExitStack() as stack:
        yield Processes(stack)


def measure(layout: str, layers: int, *, with_memory: bool = False) -> tuple[float, float, int]:
    """Return the seconds of a step without and with `Gossip`, and the bytes by which it raises the peak memory."""
    address = free_address()
    with processes() as run:
        ranks = [run.start(timed_rank, layout, layers, address, rank) for rank in range(LAYOUTS[layout])]
        peaks = [PeakMemory(each.pid) for each in ranks if with_memory]
        (alone,), before = run.read(ranks[0]), sum(each.peak for each in peaks)
        for each in ranks:
            assert each.stdin is not None
            each.stdin.write(b"\n")
            each.stdin.flush()
        while not is_used(address) and ranks[0].poll() is None:  # the measured site supplies the weights
            time.sleep(0.2)
        run.start(timed_rank, "idle", layers, address, 0)
        return alone, run.read(ranks[0])[0], sum(each.stop().peak for each in peaks) - before


def show_steps(layouts: Sequence[str], millions: int) -> None:
    print(f"\n| site with {millions}M parameters | step alone | with `Gossip` | ratio |\n|---|--:|--:|--:|")
    for layout in layouts:
        alone, mixed, _ = measure(layout, millions)
        print(f"| {layout} | {1000 * alone:.0f} ms | {1000 * mixed:.0f} ms | {mixed / alone:.2f} |", flush=True)


def show_memory(layouts: Sequence[str], millions: int) -> None:
    print("\n| site | bytes per parameter |\n|---|--:|")
    for layout in layouts:
        large, small = (measure(layout, size, with_memory=True)[2] for size in (millions, millions // 4))
        print(f"| {layout} | {(large - small) / (millions - millions // 4) / 1e6:.0f} |", flush=True)


def show_link(name: str, hosts: Sequence[Sequence[str]], address: str) -> None:
    with processes() as run:
        Path(run.folder, "secret").touch(0o600)
        Path(run.folder, "secret").write_text(secrets.token_hex(32))
        sites = [run.start(learning_site, n, address, host=host) for n, host in enumerate(hosts)]
        seconds, models, loss = map(mean, zip(*map(run.read, sites), strict=True))
    print(f"| {name} | {1000 * seconds:.0f} ms | {models:.3f} | {loss:.4f} |", flush=True)


def show_links() -> None:
    print("\n| two sites with 6M parameters | step | models mixed per step | held-out loss |\n|---|--:|--:|--:|")
    show_link("loopback", [(), ()], free_address())
    if slow_links.is_possible():
        with slow_links.hosts(2, SLOW_MBIT) as hosts:
            show_link(f"{SLOW_MBIT} Mbit/s", hosts, f"{slow_links.address(0)}:6000")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=["steps", "links"], help="steps, links or memory")
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=[*LAYOUTS])
    parser.add_argument("--millions", type=int, default=25, help="the parameters of the large model")
    parser.add_argument("--run", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.run:
        name, *arguments = json.loads(given.run)
        globals()[name](*arguments)
        return
    if unknown := {*given.parts} - {"steps", "links", "memory"}:
        parser.error(f"unknown part {unknown.pop()}")
    if "steps" in given.parts:
        show_steps(given.layouts, given.millions)
    if "links" in given.parts:
        show_links()
    if "memory" in given.parts:
        show_memory(given.layouts, given.millions)


if __name__ == "__main__":
    main()
