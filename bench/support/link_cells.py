"""One cell of bench/link_grid.py: real daemons on the virtual clock, or the simulator, on links with given conditions.

The model is small, and stands for one of 100 MB. So the bandwidth and the product's limits in bytes are scaled down with it.
Each peer has one uplink, which its edges share.
"""

import asyncio
import statistics
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine import Task
from grapevine.gossip.exchange import slices
from grapevine.options.config import Config, validated
from grapevine.sim.network import NetworkModel
from grapevine.sim.simulator import Simulation
from grapevine.transport.codec import HEADER_BYTES
from grapevine.transport.message_stream import SlowNetwork
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import run_peers

STEP_SECONDS, BATCH = 0.25, 16
GRAPHS: Final[dict[str, dict[str, Any]]] = {
    "ring": {"topology": "ring"},
    "base": {"topology": "base"},
    "regular": {"topology": "random-regular"},
    "random": {"topology": "random-regular", "degree": 2, "random_graph_every": 4},
    "matcha": {"topology": "exponential", "algorithm": "matcha"},
}


class Clusters(Task):
    """Each of 10 classes is a mixture of 8 Gaussians."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(32, 512), nn.ReLU(), nn.Linear(512, 10))

    def train_data(self) -> TensorDataset:
        return _points(8000, seed=1)

    def test_data(self) -> TensorDataset:
        return _points(2000, seed=2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)


def _points(count: int, seed: int) -> TensorDataset:
    centers, cluster = torch.randn(80, 32, generator=torch.Generator().manual_seed(0)), torch.arange(count) % 80
    noise = torch.randn(count, 32, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(centers[cluster] + noise, cluster % 10)


MODEL_BYTES: Final = sum(each.nbytes for each in Clusters().model().parameters())


class Cell(NamedTuple):
    """The conditions of a run.

    Attributes:
        round_trip: In steps.
        transfer: The steps that an uplink needs for one model in fp32.
        variant: With "jitter", messages have a random delay whose mean is half the latency. With "asymmetric", every other peer has
            ten times the bandwidth. With "changing", the bandwidth is a fifth in the middle third of the run.
    """

    peers: int
    graph: str
    round_trip: float
    transfer: float
    variant: str = ""
    steps: int = 150

    @property
    def seconds(self) -> float:
        return self.steps * STEP_SECONDS

    @property
    def latency(self) -> float:
        return self.round_trip * STEP_SECONDS / 2

    @property
    def jitter(self) -> float:
        return self.latency / 2 * (self.variant == "jitter")

    def bandwidth(self, peer: int, now: float) -> float:
        usual = MODEL_BYTES / (self.transfer * STEP_SECONDS)
        if self.variant == "asymmetric" and peer % 2:
            return 10 * usual
        return usual / 5 if self.variant == "changing" and 1 <= 3 * now / self.seconds < 2 else usual

    def config(self, **options: Any) -> Config:
        training = {"task": f"{__name__}:Clusters", "optimizer": "momentum", "lr": 0.02, "batch_size": BATCH}
        training |= {"partition": "dirichlet", "alpha": 0.5, "chunks": 1, "chunk_seconds": STEP_SECONDS}
        run = {"algorithm": "dpsgd", "preset": "wan", "trainer": "thread", "metrics_port": -1, "eval_every": 1e6}
        values = {"peers": self.peers, **training, **run, **GRAPHS[self.graph], **options}
        return validated({name: value for name, value in values.items() if value is not None})


class Uplink(SlowNetwork):
    """The uplink of a peer. `busy` counts the seconds of the run in which it sends vectors."""

    def __init__(self, cell: Cell, peer: int, seed: int) -> None:
        super().__init__(cell.latency, cell.jitter, seed=1000 * seed + peer)
        self.cell, self.peer, self.busy, self.began_at = cell, peer, 0.0, None

    began_at: float | None

    def due(self, num_bytes: int, now: float, *, shares_uplink: bool) -> float:
        began_at = now if self.began_at is None else self.began_at
        self.bandwidth, start = self.cell.bandwidth(self.peer, now - began_at), max(now, self._uplink_free)
        due = super().due(max(num_bytes - HEADER_BYTES, 0), now, shares_uplink=shares_uplink)
        self.busy += max(min(self._uplink_free, began_at + self.cell.seconds) - start, 0.0)
        return due


@contextmanager
def scaled_limits() -> Iterator[None]:
    with ExitStack() as stack:
        for name in ("FIRST_BYTES", "MIN_BYTES"):
            stack.enter_context(mock.patch.object(slices, name, getattr(slices, name) * MODEL_BYTES / 100e6))
        yield


@torch.no_grad()
def loss_of(vector: Tensor) -> float:
    task = Clusters()
    with torch.random.fork_rng():
        model, (inputs, targets) = task.model(), task.test_data().tensors
    nn.utils.vector_to_parameters(vector, model.parameters())
    return float(task.loss(model(inputs), targets))


def run_daemons(cell: Cell, seed: int = 0, **options: Any) -> dict[str, float]:
    """Return the utilization of the devices, that of the slower uplinks, and the mean model's test loss in the last fifth of the run."""

    async def main(loop: VirtualLoop) -> dict[str, float]:
        cluster = VirtualCluster(Schedule(seed, cell.config(seed=seed, **options), (), cell.latency, False), loop)
        uplinks = [Uplink(cell, i, seed) for i in range(cell.peers)]
        cluster.wiring.networks = {(i, j): each for i, each in enumerate(uplinks) for j in range(cell.peers)}
        try:
            with mock.patch.object(cluster.carried, "watch"):
                peers = [cluster.start(i).peer for i in range(cell.peers)]
            async with asyncio.timeout(60):
                while not all(each.state == "training" for each in peers):  # noqa: ASYNC110
                    await asyncio.sleep(STEP_SECONDS / 10)
            for each in uplinks:
                each.began_at = loop.time()
            before, losses = sum(each.totals.samples for each in peers), []
            for fraction in (0.8, 0.05, 0.05, 0.05, 0.05):
                await asyncio.sleep(fraction * cell.seconds)
                losses.append(loss_of(torch.stack([each.runner.master.params for each in peers]).mean(0)))
            for daemon in cluster.daemons:
                assert daemon.running is not None
                assert not daemon.running.done(), daemon.running.result()
            samples = sum(each.totals.samples for each in peers) - before
            return {
                "utilization": samples / (cell.peers * cell.steps * BATCH),
                "link": statistics.mean(each.busy for each in uplinks[::2]) / cell.seconds,
                "loss": statistics.mean(losses),
            }
        finally:
            await cluster.clean_up()

    with scaled_limits():
        return run_peers(main, seed)


def run_simulator(cell: Cell, seed: int = 0, **options: Any) -> dict[str, float]:
    """Return the utilization that `simulate` predicts."""
    arrival = NetworkModel.vector_arrival

    def vector_arrival(self: NetworkModel, sender: int, receiver: int, num_bytes: int, now: float) -> float:
        """Apply the bandwidth of this peer at this time, which a scenario file can't express."""
        self._network = self._network.model_copy(update={"bandwidth": cell.bandwidth(sender, now)})
        return arrival(self, sender, receiver, num_bytes, now)

    with tempfile.TemporaryDirectory() as folder, mock.patch.object(NetworkModel, "vector_arrival", vector_arrival):
        path = Path(folder) / "links.toml"
        path.write_text(f'[network]\nlatency = "{cell.latency}s"\njitter = "{cell.jitter}s"\nbandwidth = "1MB/s"\n')
        config = cell.config(seed=seed, scenario=str(path), max_seconds=cell.seconds, **options)
        with scaled_limits():
            simulation = Simulation(config)
            simulation.run()
    return {"utilization": sum(each.totals.samples for each in simulation.peers) / (cell.peers * cell.steps * BATCH)}
