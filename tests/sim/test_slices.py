"""Tests simulated peers that exchange slices: they keep the mean, stay stable and on time, and mix every element."""

import random
from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from grapevine import Task
from grapevine.gossip.core.round import RoundReport
from grapevine.gossip.exchange.carrying import CarriedExchanges
from grapevine.gossip.mixing.slice_mixing import NO_WORK, SliceMixing
from grapevine.sim.simulator import Simulation
from tests.daemon.rig import config
from tests.nightly import nightly_except
from tests.sim.kept_mean import assert_mean_is_kept

D = 2000


class Bowl(Task):
    """The loss is half the squared norm of the model. So a step multiplies it by 1 - lr, and one machine is stable up to lr = 2."""

    curvature: ClassVar[float] = 1.0

    def model(self) -> nn.Module:
        return nn.Embedding(1, D)

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(torch.zeros(64, dtype=torch.long), torch.zeros(64))

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return self.curvature * outputs.square().sum(1).mean() / 2


class Flat(Bowl):
    curvature = 0.0


class Links(Simulation):
    """Peers with random models and batches of one second. The whole model takes `seconds(i, j)` in fp32 on the edge i < j."""

    def __init__(
        self, seconds: Callable[[int, int], float], name: str = "Flat", is_random: bool = True, **options: Any
    ) -> None:
        base = {
            "task": name if ":" in name else f"{__name__}:{name}",
            "chunks": 1,
            "batch_size": 1,
            "chunk_seconds": 1.0,
            "eval_every": 1e6,
        }
        super().__init__(config(**{**base, "quarantine": False, **options}))
        self.reports: list[list[RoundReport]] = [[] for _ in self.peers]

        def vector_arrival(sender: int, receiver: int, num_bytes: int, now: float) -> float:
            return now + 0.001 + seconds(min(sender, receiver), max(sender, receiver)) * num_bytes / (4 * D)

        self.network.vector_arrival = vector_arrival  # type: ignore[method-assign]
        if is_random:
            self._params[:, :D].normal_(generator=torch.Generator().manual_seed(0))
        self.before = self._params.clone()
        self.run()
        self.after = self._params

    def round_ended(self, peer: Any, report: RoundReport) -> bool:
        self.reports[peer.peer].append(report)
        return super().round_ended(peer, report)

    def distance_left(self) -> float:
        """Return how much of the distance to the mean is left, in the part of the model that has mixed least."""
        after, before = (
            (each - each.mean(0)).view(len(each), 20, -1).norm(dim=(0, 2)) for each in (self.after, self.before)
        )
        return float((after / before).max())


def unequal_edges(seed: int) -> Callable[[int, int], float]:
    """Give each edge its own speed, from free to 20 steps. With an odd seed, each transfer varies by a factor of two."""
    rng = random.Random(seed)
    usual = cache(lambda i, j: rng.choice([0.0, 0.5, 1.5, 3.0, 8.0, 20.0]))
    return lambda i, j: usual(i, j) * (rng.uniform(0.7, 1.4) if seed % 2 else 1.0)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"wire_dtype": "fp32"}, {"algorithm": "matcha", "wire_dtype": "bf16"}])
def test_slices_are_on_time_and_hold_up_no_peer(options: dict[str, Any]) -> None:
    run = Links(lambda i, j: 10.0, peers=3, max_rounds=41, **options)
    for reports in run.reports:
        assert reports[40].timing.began - reports[20].timing.began < (20.5 if "algorithm" in options else 20.01)
        assert not any(report.lost for report in reports)
        assert not any(any(report.mixed.values()) for report in reports[20:])


@pytest.mark.slow
@pytest.mark.parametrize("straggler", ["1=pause:0.8s@15s", "1=1.6x", "1=4x"])
@pytest.mark.parametrize("seconds", [0.0, 5.0])
def test_a_neighbor_that_lags_costs_neither_exchanges_nor_time(straggler: str, seconds: float) -> None:
    reports = Links(lambda i, j: seconds, peers=2, max_rounds=41, straggler=straggler).reports[0]
    staleness = [report.mixed[1] for report in reports[25:] if report.mixed]
    assert sum(report.num_received for report in reports[25:]) >= (15 if seconds else 16)
    assert max(staleness) <= (1 if seconds else 0)
    assert reports[40].timing.began - reports[25].timing.began < 15.2


@pytest.mark.slow
def test_a_slice_has_the_full_weight() -> None:
    """With two peers, that is a half, so one pass through the model makes the models equal."""
    run = Links(lambda i, j: 4.0, peers=2, max_rounds=15, wire_dtype="fp32")
    torch.testing.assert_close(run.after, run.before.mean(0).expand(2, -1))
    assert Links(lambda i, j: 4.0, peers=2, max_rounds=15, mixing_order="mix-first").distance_left() > 0.05


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", [None, "fp32"])
def test_slices_are_mixed_during_the_computation_with_the_same_result(
    wire_dtype: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    mixed, mix = Counter[bool](), SliceMixing._mix

    def counting(self: SliceMixing, plan: Any, answer: Any, done: Any, **options: Any) -> Any:
        mixed[done is NO_WORK] += len(answer.pairs)
        return mix(self, plan, answer, done, **options)

    monkeypatch.setattr(SliceMixing, "_mix", counting)
    options: dict[str, Any] = {"peers": 4, "max_rounds": 40, "lr": 0.02, "wire_dtype": wire_dtype}
    early = Links(lambda i, j: 5.0, "Bowl", **options)
    assert mixed[True] > 5 * mixed[False]
    monkeypatch.setattr(CarriedExchanges, "has_changed", lambda self, round: False)
    mixed.clear()
    late = Links(lambda i, j: 5.0, "Bowl", **options)
    assert not mixed[True]
    torch.testing.assert_close(early.after, late.after)


@pytest.mark.slow
def test_quantization_is_the_default_on_a_slow_link_but_never_replaces_a_chosen_format() -> None:
    default, chosen = (Links(lambda i, j: 20.0, peers=2, max_rounds=38, wire_dtype=each) for each in (None, "fp32"))
    assert default.distance_left() < 0.01
    assert chosen.distance_left() == pytest.approx(1 / 3), "the first pass has not ended"


class Buffered(Flat):
    def model(self) -> nn.Module:
        model = nn.Embedding(1, D // 2)
        model.register_buffer("statistics", torch.zeros(D // 2))
        return model


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_unequal_edges_keep_the_mean_of_the_buffers(seed: int) -> None:
    run = Links(unequal_edges(seed), "Buffered", peers=4, max_rounds=40)
    torch.testing.assert_close(run.after.mean(0), run.before.mean(0))


class Masked(Flat):
    def model(self) -> nn.Module:
        model = super().model()
        model.register_buffer("mask", torch.full((8,), torch.finfo().min))
        return model


@pytest.mark.slow
def test_a_huge_constant_does_not_disturb_a_quantized_edge() -> None:
    run = Links(lambda i, j: 8.0, "Masked", peers=2, max_rounds=45)
    assert not any(report.lost for report in run.reports[0])
    torch.testing.assert_close(run.after[0], run.after[1], rtol=1e-3, atol=1e-3)  # the reference is float16


class Drifting(Bowl):
    """Half of the samples pull the first elements towards -20, and the others towards 20. BatchNorm statistics can drift like this."""

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(torch.zeros(64, dtype=torch.long), torch.arange(64) % 2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return super().loss(outputs[:, :20] - 40 * targets[:, None] + 20, targets)


@pytest.mark.slow
def test_replicas_that_drift_apart_during_the_first_exchange_are_no_outliers() -> None:
    run = Links(lambda i, j: 40.0, "Drifting", peers=2, max_rounds=50, partition="sorted", lr=0.004, is_random=False)
    assert not any(report.lost for reports in run.reports for report in reports)
    assert run.reports[0][-1].bottleneck is not None


CLUSTERS = [
    {"topology": "ring"},
    {"topology": "ring", "wire_dtype": "fp32"},
    {"topology": "ring", "local_steps": 2},
    {"topology": "star", "wire_dtype": "bf16"},
    {"topology": "exponential", "wire_dtype": "int8"},
    {"topology": "exponential", "algorithm": "matcha"},
    {"topology": "base"},
    {"topology": "random-regular", "degree": 3, "random_graph_every": 2},
]
SEEDS = [0, *(pytest.param(k, marks=pytest.mark.nightly) for k in (1, 2, 3))]


def name_of(options: dict[str, Any]) -> str:
    return "-".join(map(str, options.values()))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("options", nightly_except(CLUSTERS, CLUSTERS[0], CLUSTERS[5]), ids=name_of)
def test_unequal_edges_keep_the_mean_and_reach_consensus(options: dict[str, Any], seed: int) -> None:
    options = {"peers": 6, "max_rounds": 120, "seed": seed, "outer_momentum": 0, **options}  # a momentum moves the mean
    run = Links(unequal_edges(seed), **options)
    assert_mean_is_kept(run, partial(Links, unequal_edges(seed), **options))
    assert run.distance_left() < 0.3


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("options", nightly_except([CLUSTERS[0], CLUSTERS[5], CLUSTERS[6]], CLUSTERS[0]), ids=name_of)
def test_unequal_edges_are_stable_with_half_the_largest_rate_of_one_machine(options: dict[str, Any], seed: int) -> None:
    run = Links(unequal_edges(seed), "Bowl", **{"peers": 6, "max_rounds": 60, "lr": 0.95, "seed": seed, **options})
    assert run.after.abs().max() < 0.01


@pytest.mark.slow
@pytest.mark.parametrize(
    ("order", "seconds", "lr", "is_stable"),
    [
        ("auto", 0.0, 1.8, True),
        ("auto", 0.5, 1.3, True),
        ("step-first", 0.0, 1.8, True),
        ("mix-first", 0.0, 0.8, False),
    ],
)
def test_the_stable_learning_rates_of_a_ring(order: str, seconds: float, lr: float, is_stable: bool) -> None:
    """The largest disagreement has the eigenvalue -1/3. The limits are 2 after the step, 1.53 for two slices, and 2/3 before the step."""
    run = Links(lambda i, j: seconds, "Bowl", peers=4, max_rounds=30, lr=lr, mixing_order=order)
    assert bool(run.after.norm() < 0.1 * run.before.norm()) == is_stable


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", pytest.param("matcha", marks=pytest.mark.nightly)])
def test_whole_batches_of_random_duration_stay_stable_on_slow_edges(
    algorithm: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch that begins before the step of the previous one is stable only up to lr = 1."""
    options: dict[str, Any] = {
        "peers": 4,
        "max_rounds": 50,
        "lr": 1.1,
        "straggler": "all=exp:0.5",
        "algorithm": algorithm,
    }
    run = Links(lambda i, j: 5.0, "Bowl", **options)
    assert run.after.norm() < 0.01 * run.before.norm()
    monkeypatch.setattr("grapevine.gossip.round_closing.grace.LAG", 0.0)
    assert Links(lambda i, j: 5.0, "Bowl", **options).after.norm() > 0.1 * run.before.norm()


@pytest.mark.slow
def test_a_barrier_exchanges_whole_models() -> None:
    slow, fast = (Links(lambda i, j, each=each: each, "Bowl", closing="barrier") for each in (10.0, 0.0))  # type: ignore[misc]
    assert torch.equal(slow.after, fast.after)


@pytest.mark.slow
def test_gradients_cross_only_the_edges_with_whole_models() -> None:
    run = Links(lambda i, j: 10.0 * ((i, j) == (0, 1)), "Bowl", peers=3, max_rounds=41, mix_gradients=True)
    assert run.reports[0][40].timing.began < 41
    assert run.peers[2].bytes_sent == 41 * 2 * (4 * D + 4 * D + 8)
    assert run.peers[0].bytes_sent < 0.55 * run.peers[2].bytes_sent
