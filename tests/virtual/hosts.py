"""Standalone peers in virtual time. Each has its own folder, and ends as `grapevine peer` does: with files and an exit code."""

import asyncio
import io
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, cast
from unittest import mock

import torch
from rich.console import Console
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine import Task, option
from grapevine.cli.peer_results import conclude, follow_run
from grapevine.cli.rescue import rescue
from grapevine.daemon.joining import NewerState, Restart
from grapevine.launch.slots.restarts import Restarts
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.monitoring.terminal.console import Reporter
from grapevine.system.event_loop import Background, IsCancelled
from grapevine.system.exit_codes import Fatal
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.results import Results
from tests.daemon.rig import config
from tests.virtual.cluster import Daemon, Transport, VirtualCluster
from tests.virtual.loop import VirtualLoop, current_process
from tests.virtual.schedule import Schedule

NUM_CLASSES, NUM_INPUTS = 12, 16
ROUND_SECONDS = 0.1


def current_host() -> int | None:
    return None if (process := current_process()) is None else int(process.name.partition(".")[0])


def points(count: int, seed: int) -> tuple[Tensor, Tensor]:
    centres = torch.randn(NUM_CLASSES, NUM_INPUTS, generator=torch.Generator().manual_seed(0))
    labels = torch.arange(count) % NUM_CLASSES
    return centres[labels] + torch.randn(count, NUM_INPUTS, generator=torch.Generator().manual_seed(seed)), labels


class _Classifier(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs * Blobs.input_scales.get(current_host(), 1.0))


class Blobs(Task):
    """Twelve overlapping classes. The learning rate rises and falls over the run, so a wrong length shows in the accuracy."""

    #: With this many sites, each has its own classes, also in its test set.
    sites: int = option(0)
    #: The faults of the hosts.
    input_scales: ClassVar[dict[int | None, float]] = {}
    loss_scales: ClassVar[dict[int | None, float]] = {}
    repeatable = True

    def model(self) -> nn.Module:
        return _Classifier(NUM_INPUTS, NUM_CLASSES)

    def _data(self, count: int, seed: int) -> TensorDataset:
        inputs, labels = points(count, seed)
        own = labels % self.sites == current_host() if self.sites else labels >= 0
        return TensorDataset(inputs[own], labels[own])

    def train_data(self) -> TensorDataset:
        return self._data(1200, 1)

    def test_data(self) -> TensorDataset:
        return self._data(120, 2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets) * self.loss_scales.get(current_host(), 1.0)

    eval_batch_size = 120

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return min(8 * samples / planned, 1.05 - samples / planned) if planned else 1.0


@dataclass(frozen=True, slots=True)
class Ended:
    """What a host has after its process has ended."""

    code: int
    report: Mapping[str, Any]
    output: str
    folder: Path
    at: float = 0.0

    def tensors(self, kind: str = "") -> dict[str, Tensor]:
        """Return the content of the model file, or with ".best" that of the best model. It is empty if there is no file."""
        path = self.folder / f"model{kind}.safetensors"
        return load_file(path) if path.exists() else {}

    @property
    def metadata(self) -> dict[str, str]:
        with safe_open(self.folder / "model.safetensors", "pt") as file:
            return dict(file.metadata())

    def accuracy(self, kind: str = "") -> float:
        """Return the accuracy of that file on new samples of all classes."""
        if not (tensors := self.tensors(kind)):
            return 0.0
        inputs, labels = points(2400, 3)
        return float((nn.functional.linear(inputs, **tensors).argmax(1) == labels).float().mean())


class Hosts(VirtualCluster):
    """Starts each peer with its own options.

    Attributes:
        ended: The result of the last process of each host that has exited.
    """

    def __init__(self, root: Path, seed: int, options: Mapping[str, object]) -> None:
        usual = {"task": f"{__name__}:Blobs", "peers": 3, "chunks": 1, "chunk_seconds": ROUND_SECONDS, "batch_size": 16}
        self._options = usual | {"lr": 0.3, "max_rounds": 80, "round_timeout": 30.0, "seed": seed, **options}
        self._has_checkpoints = self._options.get("checkpoint")
        self._options |= {"checkpoint": root} if self._has_checkpoints else {}
        super().__init__(
            Schedule(seed, config(**self._options), (), 0.005, False), cast(VirtualLoop, asyncio.get_running_loop())
        )
        self.ended: dict[int, Ended] = {}
        self._root = root
        self._own: dict[int, Mapping[str, object]] = {}
        self._restarts: dict[int, Restart] = {}  # of the hosts that start again with a newer state

    def start(self, i: int, **own: object) -> Daemon:
        (folder := self._root / f"host{i}").mkdir(parents=True, exist_ok=True)
        options = self._options | {"save": folder / "model.safetensors"} | own
        if self._has_checkpoints:
            options["checkpoint"] = folder / "saved"
        self.schedule = replace(self.schedule, config=config(**options))
        self.ended.pop(i, None)
        self._own[i] = own
        return super().start(i)

    def _make_peer(self, i: int, make_transport: Callable[[TaskPeer], Transport]) -> TaskPeer:
        options, restart = self.schedule.config, self._restarts.pop(i, None)
        ending = Restarts(options, i).ending
        return TaskPeer(options, i, make_transport, ending=ending, can_restart=True, restart=restart)

    async def _live(self, daemon: Daemon) -> PeerSummary:
        peer, output = daemon.peer, io.StringIO()
        reporter = Reporter(Console(file=output, width=400))
        restarts = Restarts(peer.config, peer.peer)
        follow_run(peer, restarts)
        with Results(peer.config, reporter) as results:
            peer.validator.listeners.append(results.add_validation)
            try:
                summary = await peer.run(self._addresses)
            except NewerState as newer:
                results.close()
                await peer.close()
                self._restarts[peer.peer] = newer.restart
                self.start(peer.peer, **self._own[peer.peer])
                return peer.summary()
            except Fatal as fatal:
                results.fatal, summary = fatal, peer.summary()
            report = await conclude(peer, summary, results, restarts, reporter)
        rescue(results, reporter)
        await peer.close()
        code = 0
        try:
            results.announce()
        except Fatal as fatal:
            code = fatal.code
            output.write(fatal.message)
        folder = self._root / f"host{peer.peer}"
        self.ended[peer.peer] = Ended(code, report, output.getvalue(), folder, self.loop.time())
        return summary

    async def until_round(self, round: int, peer: int = 0) -> None:
        """Wait until a peer has begun its training, and has finished this many rounds."""
        running = self.current[peer].peer
        async with asyncio.timeout(60 + 10 * round * ROUND_SECONDS):
            while running.state in ("starting", "ready") or running.control.round < round:
                await asyncio.sleep(ROUND_SECONDS / 2)

    async def results(self, ids: Iterable[int] | None = None, seconds: float = 200.0) -> list[Ended]:
        """Wait until these hosts have exited, by default all that were not removed from `current`."""
        ids = sorted(self.current if ids is None else ids)
        async with asyncio.timeout(seconds):
            while left := [running for i in ids if (running := self.current[i].running) and not running.done()]:
                await asyncio.gather(*left)  # a newer state makes a host start again
            await asyncio.gather(*(running for i in ids if (running := self.current[i].running)))
        return [self.ended[i] for i in ids]


async def _without_thread(background: Background, function: Callable[[IsCancelled], object]) -> object:
    return await asyncio.to_thread(function, bool)


@asynccontextmanager
async def idle_hosts(root: Path, seed: int, options: Mapping[str, object]) -> AsyncIterator[Hosts]:
    """Yield hosts that have not started yet."""
    cluster = Hosts(root, seed, options)
    with (
        mock.patch.object(Background, "run", _without_thread),
        mock.patch("grapevine.launch.slots.sleepers.state_folder", return_value=root / "state"),
        mock.patch.dict(Blobs.input_scales),
        mock.patch.dict(Blobs.loss_scales),
    ):
        try:
            yield cluster
            assert not cluster.loop.errors
        finally:
            await cluster.clean_up()


@asynccontextmanager
async def hosts(
    root: Path, own: Mapping[int, Mapping[str, object]] | None = None, *, seed: int = 0, **options: object
) -> AsyncIterator[Hosts]:
    """Start all peers. `own` has further options for some of them. With `checkpoint`, each has its own folder for that."""
    async with idle_hosts(root, seed, options) as cluster:
        for i in range(cluster.num_peers):
            cluster.start(i, **(own or {}).get(i, {}))
        yield cluster
