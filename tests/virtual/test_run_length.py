"""Tests limits in epochs, schedules with a time limit, and the time left, with real peers in virtual time and in the simulator."""

import asyncio
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, IterableDataset, TensorDataset

from grapevine import Task
from grapevine.algorithms import GossipAlgorithm, PeerState, RoundGenerator, RoundPlan, gossip_round
from grapevine.compare.baseline import train_alone
from grapevine.monitoring.terminal.progress import RunProgress
from grapevine.sim.simulate import simulate
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import Fatal
from grapevine.tasks.peer import TaskPeer
from tests.daemon.rig import Rig, config
from tests.virtual.test_final_model import ALL, ended, running, until
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow

LR = 0.01


class Constant(Task):
    """The gradient of the only weight is always 1, so each step lowers it by the learning rate."""

    def model(self) -> nn.Module:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(torch.ones(240, 1), torch.zeros(240))

    def test_data(self) -> Dataset[Any]:
        return Constant.train_data(self)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.mean() + 10


class Decay(Constant):
    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 1 - samples / planned if planned else 1.0


class Scheduled(Constant):
    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float, num_training_steps: int = 0) -> Any:
        optimizer = torch.optim.SGD(params.values(), lr)
        return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / num_training_steps)


class WithoutScheduler(Constant):
    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float, num_training_steps: int = 0) -> Any:
        return torch.optim.SGD(params.values(), lr)


class Sites(Decay):
    """Each peer takes the next of `sizes`."""

    sizes: ClassVar[list[int]] = []

    def train_data(self) -> Dataset[Any]:
        size = self.sizes.pop(0)
        return TensorDataset(torch.ones(size, 1), torch.zeros(size))


class Endless(IterableDataset[Any]):
    def __iter__(self) -> Iterator[tuple[Tensor, float]]:
        return iter([(torch.ones(1), 0.0)] * 240)


class Counted(Endless):
    def __len__(self) -> int:
        return 240


class Stream(Constant):
    def train_data(self) -> Dataset[Any]:
        return Endless()


class CountedStream(Constant):
    def train_data(self) -> Dataset[Any]:
        return Counted()


def options(task: str, **more: object) -> dict[str, Any]:
    usual = {"task": f"{__name__}:{task}", "peers": 3, "batch_size": 8, "chunks": 1, "chunk_seconds": 0.1, "lr": LR}
    return usual | {"max_rounds": None, "eval_every": 100.0} | more


def weight_after(task: str, **more: object) -> float:
    run = Simulation(config(**options(task, **more)))
    run.run()
    return float(run.models()[0])


# epochs


@pytest.mark.parametrize("algorithm", ALL)
def test_each_algorithm_trains_for_the_epochs_with_a_straggler(algorithm: str) -> None:
    steps = {"local_steps": 2} if algorithm in ("slowmo", "diloco", "noloco") else {}
    report = simulate(config(**options("Constant", algorithm=algorithm, max_epochs=2.5, straggler=("0=3x",), **steps)))
    assert report["stop_reason"] == "2.5 epochs are done"
    assert 2.5 <= report["epochs"] <= 2.7
    assert report["samples"] == pytest.approx(240 * report["epochs"], abs=24)


@pytest.mark.parametrize(
    ("task", "more", "samples", "reason"),
    [
        ("CountedStream", {}, 240, "1 epoch is done"),
        ("Constant", {"partition": "own"}, 720, "1 epoch is done"),
        ("Constant", {"max_samples": 48}, 48, "48 samples are done"),
        ("Constant", {"max_samples": 480}, 240, "1 epoch is done"),
    ],
)
def test_the_samples_of_an_epoch(task: str, more: dict[str, Any], samples: int, reason: str) -> None:
    report = simulate(config(**options(task, algorithm="dpsgd", closing="barrier", max_epochs=1, **more)))
    assert (report["samples"], report["stop_reason"]) == (samples, reason)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (options("Stream", max_epochs=1), "--max-epochs: .* is a stream without a length"),
        (options("", max_epochs=1) | {"task": "timing"}, "--max-epochs: --task timing has no training set"),
        (options("Scheduled", target_loss=1), "needs num_training_steps, but the run has no length"),
        (options("WithoutScheduler", max_seconds=1), "return the pair"),
    ],
)
def test_a_run_without_a_length_is_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(Fatal, match=message):
        simulate(config(**values))


@pytest.mark.parametrize("algorithm", ["shared-batch", "ring-all-reduce", "dpsgd"])
@in_virtual_time
async def test_unequal_sites_share_an_epoch_across_a_resume(algorithm: str, tmp_path: Path) -> None:
    for epochs, sizes in ((1, [24, 72, 144]), (2, [24, 72, 999])):  # the run keeps its first size
        Sites.sizes = sizes
        values = options("Sites", algorithm=algorithm, partition="own", max_epochs=epochs, checkpoint=str(tmp_path))
        async with running(None, **values, resume_changed=epochs == 2) as cluster:
            peers = await ended(cluster)
            assert sum(peer.summary().samples for peer in peers) == pytest.approx(240, abs=24)
            assert all(epochs <= (peer.summary().epochs or 0) <= epochs + 0.1 for peer in peers)


@in_virtual_time
async def test_a_site_without_the_limit_ends_with_the_epochs_of_the_others() -> None:
    values = options("Constant", algorithm="dpsgd", partition="own", max_epochs=1)
    async with running({"max_epochs": None}, **values) as cluster:
        assert [peer.summary().epochs for peer in await ended(cluster)] == pytest.approx([1.0] * 3, abs=0.1)


@in_virtual_time
async def test_a_majority_of_the_sites_waits_for_the_size_of_a_late_one() -> None:
    rig = Rig(
        config(**options("Constant", algorithm="dpsgd", partition="own", max_epochs=1, start_timeout=3.0))
    ).build()
    addresses = {peer.peer: rig.network.address(peer.peer) for peer in rig.peers}

    async def start(peer: TaskPeer) -> float | None:
        peer.joining.rules = peer.joining.rules._replace(is_patient=True)
        await asyncio.sleep(20.0 if peer is rig.peers[-1] else 0.0)
        return (await peer.run(lambda _: asyncio.sleep(0, addresses))).epochs

    assert await asyncio.gather(*map(start, rig.peers)) == pytest.approx([1.0] * len(rig.peers), abs=0.15)


# schedules


@pytest.mark.parametrize("task", ["Decay", "Scheduled"])
@pytest.mark.parametrize("limit", [{"max_epochs": 2}, {"max_samples": 480}, {"max_rounds": 60}], ids=str)
def test_a_schedule_spans_the_steps(task: str, limit: dict[str, Any]) -> None:
    weight = weight_after(task, algorithm="shared-batch", **limit)
    assert weight == pytest.approx(-LR * sum(1 - step / 60 for step in range(60)), rel=1e-5)


def test_a_scheduler_spans_the_epochs_of_sites() -> None:
    weight = weight_after("Scheduled", algorithm="shared-batch", partition="own", max_epochs=1)
    assert weight == pytest.approx(-LR * sum(1 - step / 90 for step in range(90)), rel=1e-3)


@pytest.mark.parametrize(
    "algorithm", [*(each for each in ALL if "diloco" not in getattr(each, "values", ())), "diloco"]
)
def test_a_linear_decay_in_time_halves_the_distance(algorithm: str) -> None:
    values: dict[str, Any] = {"algorithm": algorithm, "max_seconds": 6.05}
    if algorithm in ("slowmo", "diloco", "noloco"):
        values |= {"local_steps": 10, "outer_momentum": 0.0}
    tolerance = 0.1 if algorithm == "qg-dsgdm" else 0.04  # its momentum builds up, so late steps weigh more
    assert weight_after("Decay", **values) / weight_after("Constant", **values) == pytest.approx(0.5, abs=tolerance)


@pytest.mark.parametrize("task", ["Decay", "Scheduled"])
def test_the_baseline_follows_its_limit(task: str) -> None:
    for limit in ({"max_seconds": 2.95}, {"max_epochs": 1}):
        report = train_alone(config(**options(task, peers=1, algorithm="shared-batch", **limit)), simulated=True)
        assert report["epochs"] == 1
        assert report["train_loss"] == pytest.approx(10 - LR * 31 / 2, abs=LR / 2)


@pytest.mark.parametrize(
    ("algorithm", "task"),
    [("shared-batch", "Decay"), ("shared-batch", "Scheduled"), ("ring-all-reduce", "Scheduled"), ("dpsgd", "Decay")],
)
@in_virtual_time
async def test_the_rate_follows_the_time_across_a_resume(algorithm: str, task: str, tmp_path: Path) -> None:
    values = options(task, algorithm=algorithm, max_seconds=8.0, chunk_seconds=0.2, checkpoint=str(tmp_path))
    for is_resumed in (False, True):
        async with running(None, **values) as cluster:
            daemons = [*cluster.current.values()]
            if is_resumed:
                await ended(cluster)
            else:
                await until(lambda: daemons[0].peer.seconds() > 4)  # noqa: B023
                await asyncio.gather(*map(cluster.end, daemons))
            models, reports = daemons[0].models, daemons[0].reports
            first, missed = reports[min(reports)][1], daemons[0].peer.snapshots.clock.missed
            assert missed == pytest.approx(4 * is_resumed, abs=0.5)
            assert len(models) > 10
            for before, round in pairwise(sorted(models)):
                rate, seconds = float(models[before] - models[round]), missed + reports[round][2] - first
                assert rate == pytest.approx(LR * (1 - seconds / 8), abs=0.06 * LR)


@pytest.mark.parametrize("algorithm", ["shared-batch", "ring-all-reduce", "slowmo"])
@pytest.mark.parametrize(
    "last", [{}, pytest.param({"max_seconds": 20.0}, marks=pytest.mark.nightly), {"max_seconds": None}], ids=str
)
@in_virtual_time
async def test_replicas_agree_although_their_clocks_and_limits_differ(algorithm: str, last: dict[str, Any]) -> None:
    steps = {"local_steps": 2} if algorithm == "slowmo" else {}
    task = "Decay" if last or steps else "Scheduled"
    async with running(last, **options(task, algorithm=algorithm, max_seconds=10.0, **steps)) as cluster:
        await until(lambda: len(cluster.current[0].models) > 2)
        cluster.current[1].peer.snapshots.clock.missed += 0.7
        cluster.kill(cluster.current.pop(0))
        await asyncio.sleep(0.5)
        cluster.schedule = replace(cluster.schedule, config=cluster.daemons[0].peer.config)
        restarted = cluster.start(0)
        await until(lambda: len(restarted.models) > 4)
        for other in (cluster.current[1], cluster.current[2]):
            common = restarted.models.keys() & other.models.keys()
            assert len(common) > 2
            assert all(torch.equal(restarted.models[round], other.models[round]) for round in common)


# the time left


@pytest.mark.parametrize(
    "limits",
    [
        {"max_rounds": 20, "max_epochs": 9},
        {"max_epochs": 2, "max_seconds": 60.0},
        {"max_samples": 480, "max_rounds": 90},
        {"max_seconds": 4.4, "max_epochs": 9},
    ],
    ids=str,
)
@in_virtual_time
async def test_the_time_left_is_that_of_the_first_limit(limits: dict[str, Any]) -> None:
    values = options("Constant", algorithm="dpsgd", closing="barrier", chunk_seconds=0.2, **limits)
    async with running(None, **values) as cluster:
        peer = cluster.current[0].peer
        await until(lambda: peer.control.round == 10)
        seen, seconds = RunProgress.of([peer.status()], peer.config), peer.seconds()
        await ended(cluster)
        done = seconds / 4.4 if limits.get("max_seconds") == 4.4 else 0.5
        assert seen == pytest.approx((1.0, done, peer.seconds() - seconds), rel=0.06)


class ReadsTheTime(GossipAlgorithm):
    seen: ClassVar[list[float | None]] = []

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self.seen.append(state.length.elapsed())

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return gossip_round(self, plan)


@in_virtual_time
async def test_a_plug_in_may_read_the_time_in_its_constructor() -> None:
    options = config(algorithm=f"{__name__}:ReadsTheTime", peers=2, max_seconds=1.0, chunk_seconds=0.01)
    Simulation(options)
    for peer in Rig(options).build().peers:
        await peer.close()
    assert ReadsTheTime.seen == [None] * 4
