"""Tests the drift correction with simulated peers whose data pull their models towards different points."""

import random
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from grapevine import Task
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing.drift import QUANTIZED_ADAM_GAIN, DriftCorrection
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm
from grapevine.options.plan import Workload
from grapevine.sim.simulator import Simulation
from grapevine.wire.slice_header import Span
from grapevine_topology.stability import DECAY
from tests.nightly import nightly_except
from tests.sim.test_slices import D, Links, unequal_edges

PEERS = 4
TARGETS = torch.randn(PEERS, D, generator=torch.Generator().manual_seed(1))
OPTIONS: dict[str, Any] = {"task": f"{__name__}:Pulled", "peers": PEERS, "partition": "sorted", "topology": "ring"}
OPTIONS |= {"lr": 0.1, "max_rounds": 30}
Seconds = Callable[[int, int], float]


class Pulled(Task):
    """With `--partition sorted`, peer i minimizes half the squared distance to TARGETS[i]. The optimum of all peers is their mean."""

    def model(self) -> nn.Module:
        return nn.Embedding(1, D)

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(torch.zeros(8 * PEERS, dtype=torch.long), torch.arange(8 * PEERS) // 8)

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs - TARGETS[targets]).square().sum(1).mean() / 2


class Flat(Pulled):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return 0 * outputs.sum()


class Decaying(Pulled):
    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 1.0 if samples < 20 * PEERS else 0.01


class Scheduled(Pulled):
    def optimizer(self, params: Any, name: str, lr: float) -> Any:
        optimizer = torch.optim.SGD(params.values(), lr)
        return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 20, 0.01)


class Clamped(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        super().step()
        self.param_groups[0]["params"][0].clamp_(min=0)


class Constrained(Pulled):
    def optimizer(self, params: Any, name: str, lr: float) -> torch.optim.Optimizer:
        return Clamped(params.values(), lr=lr)


def fast(i: int, j: int) -> float:
    return 0.0


def run(seconds: Seconds = fast, name: str = "Pulled", **options: Any) -> Links:
    return Links(seconds, **{**OPTIONS, "task": f"{__name__}:{name}", **options})


def scatter(models: Tensor) -> float:
    return float((models - models.mean(0)).square().mean().sqrt())


def corrections(simulation: Simulation) -> list[Tensor | None]:
    algorithms = [each.algorithm for each in simulation.peers if isinstance(each.algorithm, GossipAlgorithm)]
    return [None if each._drift_correction is None else each._drift_correction._m for each in algorithms]


@pytest.mark.slow
def test_a_ring_follows_the_recursion() -> None:
    simulation = run(max_rounds=12)
    mixing = (torch.eye(PEERS) + torch.eye(PEERS).roll(1, 0) + torch.eye(PEERS).roll(-1, 0)) / 3
    x, m, gain = simulation.before, torch.zeros(PEERS, D), simulation.peers[0].algorithm.state.drift_gain
    for round in range(12):
        y = x + m - 0.1 * (x - TARGETS)
        x = mixing @ y
        m = DECAY * m + gain * (x - y) * (round > 0)
    assert gain > 0.5
    torch.testing.assert_close(simulation.after, x)


@pytest.mark.parametrize(
    ("seconds", "options"),
    [
        (0.0, {"topology": "base"}),
        pytest.param(0.0, {"algorithm": "matcha"}, marks=pytest.mark.nightly),
        pytest.param(0.0, {"optimizer": "momentum", "lr": 0.01}, marks=pytest.mark.nightly),
        (0.0, {"optimizer": "adam", "lr": 0.02, "mix_gradients": True}),
        pytest.param(0.0, {"wire_dtype": "bf16"}, marks=pytest.mark.nightly),
        (0.0, {"wire_dtype": "int8"}),
        pytest.param(0.0, {"local_steps": 3, "lr": 0.03}, marks=pytest.mark.nightly),
        (0.5, {"topology": "base"}),
        pytest.param(2.0, {"wire_dtype": "fp32"}, marks=pytest.mark.nightly),
        (8.0, {}),
    ],
    ids=str,
)
@pytest.mark.slow
def test_it_removes_most_of_the_drift(seconds: float, options: dict[str, Any]) -> None:
    corrected, plain = (run(lambda i, j: seconds, correct_drift=each, **options) for each in (True, False))
    assert scatter(corrected.after) < 0.5 * scatter(plain.after)


GRAPHS: list[dict[str, Any]] = [
    *({"topology": name} for name in ("base", "base", "ring", "random-regular", "complete", "star")),
    {"algorithm": "matcha"},
    {"algorithm": "matcha", "topology": "star", "budget": 0.2, "matchings": "random"},
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", nightly_except(range(32), 0, 1))
def test_late_edges_and_slices_keep_the_mean_and_stay_stable(seed: int) -> None:
    """Without gradients, nothing but the mixing damps the correction. A late exchange moves the mean until its share of m has decayed."""
    rng = random.Random(seed)
    options = {
        **GRAPHS[seed % len(GRAPHS)],
        "peers": rng.randint(4, 6),
        "wire_dtype": rng.choice([None, "fp32", "bf16"]),
    }
    simulation = run(unequal_edges(seed + seed // len(GRAPHS)), "Flat", max_rounds=150, seed=seed, **options)
    assert any(each is not None for each in corrections(simulation))
    torch.testing.assert_close(simulation.after.mean(0), simulation.before.mean(0), atol=0.05, rtol=0)
    assert scatter(simulation.after) < 0.2 * scatter(simulation.before)


class Distant(Links):
    """Each vector arrives after `latency` steps, give or take 30 %."""

    def __init__(self, latency: float, **options: Any) -> None:
        self._latency = latency
        super().__init__(fast, **options)

    def run(self) -> Any:
        rng = random.Random(0)
        self.network.vector_arrival = lambda *args: args[-1] + self._latency * rng.uniform(0.7, 1.3)  # type: ignore[method-assign]
        return super().run()


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "peers", "latency"), [("base", 8, 1.2), ("ring", 2, 3.0)])
def test_exchanges_that_take_several_rounds_do_not_overshoot(topology: str, peers: int, latency: float) -> None:
    options = {**OPTIONS, "task": f"{__name__}:Flat", "topology": topology, "peers": peers, "max_rounds": 60}
    simulation = Distant(latency, wire_dtype="fp32", **options)
    assert scatter(simulation.after) < 0.35 * scatter(simulation.before)


class Faulty(Links):
    """One peer crashes, and another one is cut off for a while."""

    def run(self) -> Any:
        rng = random.Random(self.config.seed)
        lost, apart = rng.sample(range(PEERS), 2)
        cut = [(min(apart, j), max(apart, j)) for j in range(PEERS) if j != apart]
        self.event_queue.call_at(rng.uniform(5, 30), self._crash, lost)
        self.event_queue.call_at(began := rng.uniform(5, 20), self._cut, cut)
        self.event_queue.call_at(began + rng.uniform(2, 30), self._heal, cut)
        return super().run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", nightly_except(range(16), 0, 1))
def test_the_survivors_of_a_crash_and_a_partition_find_their_optimum(seed: int) -> None:
    """The decay removes the share of the lost peer."""
    options = {**OPTIONS, **GRAPHS[seed % len(GRAPHS)], "seed": seed, "max_rounds": 220}
    simulation = Faulty(lambda i, j: 0.5 * (seed % 3 == 1), **options)
    models, optimum = simulation.after[simulation.alive()], TARGETS[simulation.alive()].mean(0)
    assert (models.mean(0) - optimum).square().mean().sqrt() < 0.05
    assert scatter(models) < 0.2


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "base"])
@pytest.mark.parametrize(("seconds", "lr"), [(0.0, 1.8), (0.5, 1.0)])
def test_the_stable_learning_rates(topology: str, seconds: float, lr: float) -> None:
    """One machine is stable up to 2."""
    simulation = run(lambda i, j: seconds, topology=topology, lr=lr, wire_dtype="fp32", max_rounds=50)
    assert scatter(simulation.after) < 0.3
    torch.testing.assert_close(simulation.after.mean(0), TARGETS.mean(0), atol=0.01, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Decaying", "Scheduled"])
def test_the_correction_falls_with_the_learning_rate(name: str) -> None:
    """It falls to a hundredth after 20 steps. Before that, the correction is about a tenth of the distance to a peer's target."""
    sizes = [
        float(each.square().mean().sqrt()) for each in corrections(run(name=name, max_rounds=22)) if each is not None
    ]
    assert len(sizes) == PEERS
    assert max(sizes) < 0.025


@pytest.mark.slow
def test_the_mixed_models_keep_a_constraint_of_the_optimizer() -> None:
    assert run(name="Constrained", max_rounds=9).after.min() >= 0


def test_a_replaced_model_has_no_correction() -> None:
    simulation = run(max_rounds=3)
    simulation.peers[0].algorithm.continue_with(torch.zeros(D))
    assert [each is None for each in corrections(simulation)] == [True, False, False, False]


def test_iid_data_need_no_memory() -> None:
    assert corrections(run(partition="iid", max_rounds=3)) == [None] * PEERS


@pytest.mark.parametrize(("is_adam", "factor"), [(False, 1.0), (True, QUANTIZED_ADAM_GAIN)])
def test_a_quantized_edge_has_a_lower_gain_with_adam(is_adam: bool, factor: float) -> None:
    drift = DriftCorrection(Mock(drift_gain=0.5, plan=Mock(workload=Workload(is_adam=is_adam))), Outliers())
    drift.proposal(1, span := Span(0, 10, 100))
    drift.agree({1: Mock(staleness=0, own=None)})
    assert drift.proposal(1, span, is_quantized=True) == factor * drift.proposal(1, span) > 0
