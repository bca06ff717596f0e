"""Tests exchanges that continue in later rounds: they keep the mean, stay stable and bounded, and hold up no peer."""

import itertools
import math
import random
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import networkx
import numpy as np
import pytest
import torch

from grapevine.algorithms import GossipAlgorithm, RoundGenerator, adapt_then_combine
from grapevine.gossip.core.effects import Mix
from grapevine.gossip.core.round import RoundReport
from grapevine.gossip.exchange import carrying
from grapevine.gossip.exchange.weights import late_weight
from grapevine.gossip.mixing import whole_models
from grapevine.gossip.round_closing.policies import make_closing
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ConfigError
from grapevine_topology import RoundPlan
from tests.daemon.rig import config
from tests.nightly import nightly_except
from tests.sim.kept_mean import assert_mean_is_kept
from tests.virtual.trainer import SwitchableTask

#: Each round has one exchange with each neighbour, of the whole model.
MIX_FIRST: dict[str, Any] = {"mixing_order": "mix-first"}


class OnlyMixing(SwitchableTask):
    trains = False


class Stateless(GossipAlgorithm):
    period = 1

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return adapt_then_combine(self, plan)


class LazyState(Stateless):
    def round(self, plan: RoundPlan) -> RoundGenerator:
        self.neighbors = plan.neighbors
        return super().round(plan)


class Declared(LazyState):
    tolerates_staleness = True


class SlowEdges(Simulation):
    """Peers with random models and batches of one second. A transfer on the edge i < j takes `seconds(i, j)`."""

    def __init__(self, seconds: Callable[[int, int], float], **options: Any) -> None:
        base = {"task": f"{__name__}:OnlyMixing", "chunks": 1, "batch_size": 1, "chunk_seconds": 1.0, "eval_every": 1e6}
        super().__init__(config(**{**base, **options}))
        self.reports: list[list[RoundReport]] = [[] for _ in self.peers]
        self.network.vector_arrival = lambda i, j, num_bytes, now: now + seconds(min(i, j), max(i, j))  # type: ignore[assignment, method-assign]
        self.num_buffers = 0
        self.before = self._params.normal_(generator=torch.Generator().manual_seed(0)).clone()
        self.run()
        self.after = self._params

    def round_ended(self, peer: Any, report: RoundReport) -> bool:
        self.reports[peer.peer].append(report)
        self.num_buffers = max(self.num_buffers, len(peer.interpreter.carried.buffers))
        return super().round_ended(peer, report)

    def staleness(self, i: int, j: int) -> list[int]:
        return [report.mixed[j] for report in self.reports[i] if j in report.mixed]

    def distance_left(self) -> float:
        return float((self.after - self.after.mean(0)).norm() / (self.before - self.before.mean(0)).norm())


def one_slow_edge(i: int, j: int) -> float:
    return 4.5 if (i, j) == (0, 1) else 0.001


def random_delays(seed: int) -> Callable[[int, int], float]:
    """Make some or all edges slow, with a fixed delay for each edge or a new one for each transfer."""
    rng = random.Random(seed)
    fraction = (1.0, 0.7, 0.3)[seed % 3]

    def draw(i: int, j: int) -> float:
        return rng.uniform(1, 6) if rng.random() < fraction else 0.001

    return draw if seed % 2 else cache(draw)


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", ["fp32", "fp16"])
def test_a_late_exchange_adds_half_the_weighted_difference_of_the_sent_models(wire_dtype: str) -> None:
    run = SlowEdges(one_slow_edge, peers=3, max_rounds=5, wire_dtype=wire_dtype, **MIX_FIRST)
    without_edge = torch.tensor([[2.0, 0, 1], [0, 2, 1], [1, 1, 1]]) / 3
    flow = (run.before[1] - run.before[0]) / 6
    expected = without_edge.matrix_power(5) @ run.before + torch.stack([flow, -flow, 0 * flow])
    torch.testing.assert_close(run.after, expected, rtol=0, atol=1e-5 if wire_dtype == "fp32" else 3e-3)
    assert (run.staleness(0, 1), run.staleness(0, 2)) == ([4], [0] * 5)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "matcha", "choco-sgd"])
def test_fast_links_give_the_models_of_the_barrier(algorithm: str) -> None:
    first, barrier = (SlowEdges(lambda i, j: 0.01, algorithm=algorithm, closing=each) for each in ("first", "barrier"))
    assert torch.equal(first.after, barrier.after)
    assert first.num_buffers == (1 if algorithm == "matcha" else 2), "one for each neighbour of a round, and no copy"


@pytest.mark.parametrize(
    "algorithm",
    ["dpsgd", pytest.param("matcha", marks=pytest.mark.nightly), pytest.param("choco-sgd", marks=pytest.mark.nightly)],
)
@pytest.mark.slow
def test_each_edge_runs_at_its_own_rate(algorithm: str) -> None:
    run = SlowEdges(
        one_slow_edge, algorithm=algorithm, peers=6, max_rounds=51, chunks=4, batch_size=4, chunk_seconds=0.25
    )
    for reports in run.reports:
        assert reports[50].timing.began < 51
        assert sum(report.num_samples for report in reports[:50]) >= 0.95 * 4 * reports[50].timing.began
        assert not any(report.lost for report in reports[:50])
    assert len(run.staleness(0, 1)) >= (6 if algorithm == "matcha" else 10)  # an edge of MATCHA is not always active
    assert set(run.staleness(1, 2)) == {0}


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "choco-sgd"])
def test_an_edge_is_on_time_again_after_its_link_recovers(algorithm: str) -> None:
    delays = iter([2.5, 3.5] * 2)
    run = SlowEdges(lambda i, j: next(delays, 0.01), algorithm=algorithm, peers=2, max_rounds=20)
    assert run.staleness(0, 1)[0] >= 2
    assert [report.mixed for report in run.reports[0][-6:]] == [{1: 0}] * 6


CLUSTERS = [
    {"topology": "ring"},
    {"topology": "star"},
    {"topology": "star", **MIX_FIRST},
    {"topology": "complete", "wire_dtype": "bf16"},
    {"topology": "torus", "peers": 16},
    {"topology": "exponential", "wire_dtype": "int8", "closing": "quorum"},
    {"topology": "exponential", "algorithm": "choco-sgd"},
    {"topology": "complete", "algorithm": "matcha", "budget": 0.2},
    {"topology": "exponential", "algorithm": "matcha"},
    {"topology": "base"},
    {"topology": "random-regular", "degree": 3, "random_graph_every": 1},
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(k, marks=pytest.mark.nightly) for k in (1, 2, 3))])
@pytest.mark.parametrize(
    "options",
    nightly_except(CLUSTERS, CLUSTERS[0], CLUSTERS[7]),
    ids=lambda options: "-".join(map(str, options.values())),
)
def test_random_delays_keep_the_mean_and_reach_consensus(options: dict[str, Any], seed: int) -> None:
    options = {"peers": 8, "max_rounds": 80, "seed": seed, **options}
    run = SlowEdges(random_delays(seed), **options)
    assert any(staleness for reports in run.reports for report in reports for staleness in report.mixed.values())
    assert_mean_is_kept(run, partial(SlowEdges, random_delays(seed), **options))
    # These delays do not depend on the size. So an edge mixes less while it tries slices.
    is_sliced = "mixing_order" not in options
    assert run.distance_left() < ((0.6 if is_sliced else 0.5) if options["topology"] in ("ring", "star") else 0.1)


@pytest.mark.slow
def test_full_weights_diverge_where_late_weights_converge(monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"peers": 8, "max_rounds": 120, "topology": "complete", "algorithm": "matcha", "budget": 0.2, **MIX_FIRST}
    assert SlowEdges(lambda i, j: 9.5, **options).distance_left() < 0.05
    monkeypatch.setattr(carrying, "late_weight", lambda weight, num_links: weight)
    assert SlowEdges(lambda i, j: 9.5, **options).distance_left() > 1


@pytest.mark.slow
@pytest.mark.parametrize("limit", [0, 1, 3])
def test_a_peer_waits_at_the_maximum_staleness(limit: int) -> None:
    run = SlowEdges(lambda i, j: 100.0, peers=2, max_rounds=12, max_staleness=limit, **MIX_FIRST)
    assert run.staleness(0, 1) == [limit] * (12 // (limit + 1))


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"max_rounds": 3}, {"max_rounds": None, "max_samples": 6}])
def test_the_last_round_waits_for_its_exchanges(limit: dict[str, Any]) -> None:
    assert SlowEdges(lambda i, j: 50.0, peers=2, **limit, **MIX_FIRST).staleness(0, 1) == [2]
    run = SlowEdges(lambda i, j: 50.0, peers=2, **limit)
    assert [(reports[-1].num_received > 0, reports[-1].is_carrying) for reports in run.reports] == [(True, False)] * 2


@pytest.mark.slow
def test_an_exchange_without_progress_is_dropped() -> None:
    run = SlowEdges(lambda i, j: math.inf if (i, j) == (0, 1) else 0.001, peers=3, max_rounds=30)
    assert "deadline" in {report.lost.get(1 - i) for i in (0, 1) for report in run.reports[i][:25]}
    assert run.reports[0][29].timing.began < 30


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["qg-dsgdm", "examples.plug_ins:ExactDiffusion"])
def test_algorithms_with_their_own_state_wait_for_their_exchanges(algorithm: str) -> None:
    assert SlowEdges(one_slow_edge, algorithm=algorithm, peers=2).staleness(0, 1) == [0] * 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "carries", "heals"), [("Stateless", True, True), ("LazyState", False, False), ("Declared", True, False)]
)
def test_a_plug_in_with_state_gets_only_what_it_declares(name: str, carries: bool, heals: bool) -> None:
    run = SlowEdges(one_slow_edge, algorithm=f"{__name__}:{name}", peers=3)
    assert (any(run.staleness(0, 1)), run.peers[0].coordination.healer is not None) == (carries, heals)
    if not carries:
        with pytest.raises(ConfigError, match="waits for all its exchanges"):
            SlowEdges(one_slow_edge, algorithm=f"{__name__}:{name}", max_staleness=3)


@pytest.mark.slow
@pytest.mark.parametrize(("delays", "is_late"), [([0.3] + [0.001] * 19, False), ([0.3], True)])
def test_rounds_wait_for_jitter_but_not_for_a_lasting_delay(delays: list[float], is_late: bool) -> None:
    seconds = itertools.cycle(delays)
    run = SlowEdges(lambda i, j: next(seconds), peers=2, chunk_seconds=0.01, max_rounds=60)
    assert any(run.staleness(0, 1)) == is_late


def test_max_staleness_conflicts_with_the_barrier() -> None:
    with pytest.raises(ConfigError, match="--max-staleness: with --closing barrier"):
        SlowEdges(one_slow_edge, closing="barrier", max_staleness=3)


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("graph", [networkx.hypercube_graph(6), networkx.complete_bipartite_graph(12, 12)])
@pytest.mark.slow
def test_late_weights_are_stable_on_dense_bipartite_graphs(graph: networkx.Graph[Any], seed: int) -> None:
    """These graphs have eigenvalues near -1, so they overshoot most. The test applies the rule to scalars, without the protocol."""
    rng, incidence = np.random.default_rng(seed), np.zeros((len(graph), graph.number_of_edges()))
    for column, ends in zip(incidence.T, networkx.convert_node_labels_to_integers(graph).edges, strict=True):
        column[list(ends)] = 1, -1
    degree = np.count_nonzero(incidence[0])
    longest = np.where(rng.random(incidence.shape[1]) < rng.choice([0.5, 0.9, 1]), rng.integers(1, 16), 0)
    shortest = longest if seed % 2 else 0
    x, flows, ends_in = rng.normal(size=len(graph)), np.zeros(len(longest)), rng.integers(0, longest + 1)
    for round in range(600):
        is_free, staleness = ends_in < round, rng.integers(shortest, longest + 1)
        weights = np.where(staleness, late_weight(1 / (1 + degree), int(degree)), 1 / (1 + degree))
        flows[is_free], ends_in[is_free] = (weights * (x @ incidence))[is_free], round + staleness[is_free]
        x -= incidence @ (flows * (ends_in == round))
    assert x.std() < 0.01


@pytest.mark.slow
def test_with_keeps_in_step_only_a_slow_link_makes_exchanges_late(monkeypatch: pytest.MonkeyPatch) -> None:
    def staleness() -> list[int]:
        run = SlowEdges(lambda i, j: 0.001, peers=2, max_rounds=20, straggler=("1=1.5x",), **MIX_FIRST)
        return run.staleness(0, 1)

    # Like sites, all peers finish their batches.
    monkeypatch.setattr("grapevine.sim.simulator.make_policy", lambda *_: make_closing("none"))
    assert any(staleness())
    monkeypatch.setattr(whole_models, "Mix", lambda send, weights, **_: Mix(send, weights, keeps_in_step=True))
    assert staleness() == [0] * 20
    run = SlowEdges(one_slow_edge, peers=3, max_rounds=20, **MIX_FIRST)
    assert set(run.staleness(0, 1)[:-1]) == {4}  # the last round waits
    assert run.reports[0][-1].timing.began < 20.5
