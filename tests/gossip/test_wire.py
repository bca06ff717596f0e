"""Tests algorithms with formats that round the vectors or omit elements, so that peers send fewer bytes.

With some formats, each peer keeps copies of its neighbours' models, called replicas. After a dropped exchange, these must become correct
again.
"""

import itertools
import math
import random
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.algorithms.choco_sgd import ChocoSGD
from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.algorithms.matcha import Matcha
from grapevine.gossip.algorithms.ring_all_reduce import RingAllReduce
from grapevine.gossip.core.algorithm import Algorithm, Delivery, RoundBroken
from grapevine.gossip.core.effects import Accumulate, Accumulated, Exchange, GetView, Inbox, View
from grapevine.gossip.core.round import advance
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm
from grapevine.wire.compression import PIECE, pieces, wire_format
from grapevine.wire.wire_dtype import WireDtype
from tests.gossip.lockstep import MIX_FIRST, LockstepHost, PlainSGD, deliver
from tests.gossip.test_contract import params, run_rounds, schedule_of, varying_gradient, zero_gradient
from tests.gossip.test_papers import mixing_matrix, pick, quadratic

DOCS = Path(__file__).parents[2] / "docs"
N, D = 6, 300
FORMATS = ("bf16", "fp16", "int8", "top-k:0.1")


def coarsest_and_finest(algorithm: type[Algorithm]) -> list[str]:
    """Return the first and the last format in FORMATS that the algorithm supports. test_contract.py tests fp32, which does not round."""
    formats = [wire for wire in FORMATS if WireDtype.parse(wire).kind in algorithm.wire_dtypes]
    return [formats[0], formats[-1]] if formats else []


COMBINATIONS = [(algorithm, wire) for algorithm in ALGORITHMS.values() for wire in coarsest_and_finest(algorithm)]
every_algorithm = pytest.mark.parametrize(
    ("algorithm", "wire"), COMBINATIONS, ids=[f"{algorithm.name} {wire}" for algorithm, wire in COMBINATIONS]
)
#: D-PSGD and MATCHA use the same code to encode vectors, so each format is tested with only one of them.
rounding = pytest.mark.parametrize(("algorithm", "wire"), [(DPSGD, "bf16"), (Matcha, "fp16")])
gossip = pytest.mark.parametrize(
    ("algorithm", "wire"), [(DPSGD, "bf16"), (Matcha, "fp16"), (Matcha, "int8"), (DPSGD, "top-k:0.1")]
)


def spread(host: LockstepHost) -> float:
    """Return how far the models are from their mean, ||X - mean||_F."""
    return float((host.params - host.params.mean(0)).norm())


def decoded(wire: str, x: Tensor) -> Tensor:
    """Encode a vector [d] and decode it again. Return the result Q(x), which contains the rounding errors."""
    encoder, out = wire_format(WireDtype.parse(wire)), torch.empty_like(x)
    payload = encoder.encode(x, encoder.new_payload(x.numel()))
    for start, stop in pieces(x.numel()):
        encoder.decode_piece(payload, start, out[start:stop])
    return out


def test_every_format_is_tested_and_the_default_of_a_new_algorithm_is_fp32() -> None:
    assert {wire for _, wire in COMBINATIONS} == set(FORMATS)
    assert Algorithm.wire_dtypes == ("fp32",)


def test_the_table_in_the_docs_agrees_with_the_algorithms() -> None:
    overview = (DOCS / "reference" / "algorithms.md").read_text().partition("\n## Overview\n")[2].partition("\n## ")[0]
    documented: dict[str, tuple[str, ...]] = {}
    for row in (line.strip("| ").split(" | ") for line in overview.splitlines() if line.startswith("| `")):
        documented |= {name.strip("`"): tuple(row[-1].split(", ")) for name in row[0].split(", ")}
    assert documented == {name: algorithm.wire_dtypes for name, algorithm in ALGORITHMS.items()}


@pytest.mark.slow
@every_algorithm
def test_consensus_is_a_fixed_point(algorithm: type[Algorithm], wire: str) -> None:
    """If all models are equal, a round must not change a single bit of them, in spite of the rounding. The reason is that peers add only
    the differences between rounded models, which are 0 here."""
    start = params(d=D)[0].expand(N, D)
    host = LockstepHost(algorithm, schedule_of(algorithm), start, wire=wire)
    run_rounds(host, 3)
    assert torch.equal(host.params, start)


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "wire"), [(a, wire) for a, wire in COMBINATIONS if a.keeps_mean])
def test_rounding_and_lost_exchanges_do_not_change_the_mean(algorithm: type[Algorithm], wire: str) -> None:
    rng = random.Random(4)
    dropped = {(k, i, j) for k in range(8) for i in range(N) for j in range(i + 1, N) if rng.random() < 0.3}
    needs_all = algorithm.delivery is Delivery.EVERY_MESSAGE
    losses = set() if needs_all else dropped
    host = LockstepHost(
        algorithm, schedule_of(algorithm), params(d=D), lost=lambda k, i, j: (k, i, j) in losses, wire=wire
    )
    run_rounds(host, 8)
    assert torch.allclose(host.params.mean(0), params(d=D).mean(0), atol=2e-6)
    assert needs_all or 0 < spread(host) < float((params(d=D) - params(d=D).mean(0)).norm())


@every_algorithm
@pytest.mark.slow
def test_arrival_order_changes_no_bit(algorithm: type[Algorithm], wire: str) -> None:
    played = []
    for shuffle in (None, 1):
        host = LockstepHost(algorithm, schedule_of(algorithm), params(d=D), shuffle=shuffle, wire=wire)
        for k in range(4):
            host.run_round(k, varying_gradient)
        played.append(host.params)
    assert torch.equal(played[0], played[1])


@pytest.mark.slow
@every_algorithm
def test_sample_counts_stay_exact(algorithm: type[Algorithm], wire: str) -> None:
    """Each peer has 1,000,003 samples. The formats bf16, fp16 and int8 can't represent this number, so it must not be rounded with the
    vector."""

    def gradient(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
        return torch.zeros_like(x), 1_000_003

    host = LockstepHost(
        algorithm, schedule_of(algorithm), params(d=D), wire=wire, weighting="samples", batch_size=1_000_003
    )
    for k in range(2):
        host.run_round(k, gradient)
    assert {peer.state.samples_clock for peer in host.peers} == {2 * N * 1_000_003}


# ring all-reduce


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["bf16", "fp16", "int8"])
@pytest.mark.parametrize(("n", "d"), [(2, 7), (3, 1), (8, 3000)])
def test_all_peers_of_a_ring_get_the_same_bits_close_to_the_exact_step(wire: str, n: int, d: int) -> None:
    start = torch.randn(d, generator=torch.Generator().manual_seed(d))
    host = LockstepHost(
        RingAllReduce, schedule_of(RingAllReduce, n), start.expand(n, d), lr=1.0, weighting="samples", wire=wire
    )
    gradients = {i: (torch.randn(d, generator=torch.Generator().manual_seed(i)), 3 + i) for i in range(n)}
    host.run_round(0, partial(pick, gradients))
    assert all(torch.equal(row, host.params[0]) for row in host.params)
    exact = torch.stack([g for g, _ in gradients.values()]).sum(0) / sum(count for _, count in gradients.values())
    error = float((start - host.params[0] - exact).norm() / exact.norm())
    assert error < {"bf16": 0.01, "fp16": 0.002, "int8": 0.05}[wire]


def test_fp16_does_not_overflow_in_a_ring_of_large_sums() -> None:
    gradients = {i: (torch.full((50,), 1e7 * (i + 1)), 1) for i in range(4)}
    host = LockstepHost(RingAllReduce, schedule_of(RingAllReduce, 4), torch.zeros(4, 50), lr=1.0, wire="fp16")
    host.run_round(0, partial(pick, gradients))
    torch.testing.assert_close(host.params, torch.full((4, 50), -2.5e7), rtol=1e-3, atol=0)


@pytest.mark.parametrize("wire", ["fp32", "bf16", "fp16", "int8"])
def test_an_invalid_payload_in_a_ring_breaks_the_round(wire: str) -> None:
    gradients = {i: (torch.full((50,), 3e38), 4) for i in range(4)}  # the sum is infinite
    host = LockstepHost(
        RingAllReduce, schedule_of(RingAllReduce, 4), torch.zeros(4, 50), weighting="samples", wire=wire
    )
    with pytest.raises(RoundBroken) as broken:
        host.run_round(0, partial(pick, gradients))
    assert broken.value.reason == "corrupt"


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["fp32", "bf16", "fp16", "int8"])
def test_large_shards_give_the_correct_sum_in_any_order_of_arrival(wire: str) -> None:
    n, d = 3, 4 * PIECE + 5
    ends = []
    for shuffle in (None, 1):
        start = torch.randn(n, d, generator=torch.Generator().manual_seed(1))[:1].expand(n, d)
        host = LockstepHost(
            RingAllReduce, schedule_of(RingAllReduce, n), start, weighting="samples", wire=wire, shuffle=shuffle
        )
        for k in range(2):
            host.run_round(k, lambda k, i, x: (torch.sin(x * (i + 1)), i + 1))
        ends.append(host.params)
    assert all(torch.equal(end, ends[0]) for end in ends)
    step = sum(torch.sin(start[0] * (i + 1)) for i in range(n)) / (n * (n + 1) / 2)
    assert not torch.equal(ends[0][0], start[0])
    assert isinstance(step, Tensor)
    if wire == "fp32":
        once = LockstepHost(RingAllReduce, schedule_of(RingAllReduce, n), start, weighting="samples")
        once.run_round(0, lambda k, i, x: (torch.sin(x * (i + 1)), i + 1))
        torch.testing.assert_close(once.params[0], start[0] - 0.1 * step)


@pytest.mark.parametrize("wire", ["fp32", "bf16"])
@pytest.mark.parametrize("count", [math.nan, math.inf, -9.0])
def test_an_invalid_count_breaks_the_sum(count: float, wire: str) -> None:
    host = LockstepHost(RingAllReduce, schedule_of(RingAllReduce, 4), torch.zeros(4, 9), weighting="samples", wire=wire)
    first = host.peers[0]
    generator = first.round(host.schedule.plan(0, 0))
    step = advance(generator, None)
    assert isinstance(step, Accumulate)
    step = advance(generator, Accumulated(torch.ones(9), 1, 1, 0.5, (0,), "quota"))
    assert isinstance(step, GetView)
    step = advance(generator, View(0, (0, 1, 2, 3)))

    while isinstance(step, Exchange):
        previous, size = next(iter(step.receive.items()))
        if wire == "fp32":
            vector = torch.full((size,), count)
        else:  # the payload of the last shard begins with the count
            vector = torch.zeros(size, dtype=torch.uint8)
            vector[:4] = torch.tensor([count]).view(torch.uint8)
        step = advance(generator, deliver(step, {previous: vector}, {}))
    assert isinstance(step, GetView)
    assert isinstance(step.failed, RoundBroken)
    assert (step.failed.peer, step.failed.reason) == (3, "corrupt")


# bf16, fp16


@pytest.mark.slow
@rounding
def test_rounded_gossip_equals_the_matrix_recursion_with_rounded_vectors(algorithm: type[Algorithm], wire: str) -> None:
    """The test computes X <- X + (W(k) - I) Q(X) in float64 and compares the models. W(k) is the mixing matrix, and Q(X) the rounded
    models."""
    schedule = schedule_of(algorithm, 8, "complete")
    host = LockstepHost(algorithm, schedule, params(n=8, d=D), wire=wire)
    for k in range(5):
        x = host.params.double().numpy()
        q = torch.stack([decoded(wire, row) for row in host.params]).double().numpy()
        host.run_round(k, zero_gradient)
        np.testing.assert_allclose(
            host.params.numpy(), x + (mixing_matrix(schedule, k) - np.eye(8)) @ q, rtol=1e-5, atol=1e-6
        )


@pytest.mark.slow
@gossip
def test_the_nan_of_one_peer_does_not_reach_the_others(algorithm: type[Algorithm], wire: str) -> None:
    schedule = schedule_of(algorithm)
    host = LockstepHost(algorithm, schedule, params(d=D), wire=wire)
    run_rounds(host, 3)
    host.peers[2].state.params[7] = torch.nan
    for k in range(3, 10):
        updates = host.run_round(k, zero_gradient)
        edges = {(i, j): reason for i, update in enumerate(updates) for j, reason in update.lost.items()}
        assert all(edges.get((j, i)) == reason for (i, j), reason in edges.items()), (
            "both ends must make the same decision"
        )
        assert all(edges.get((2, j)) == "corrupt" for j in schedule.plan(k, 2).neighbors)
    others = torch.stack([peer.state.params for i, peer in enumerate(host.peers) if i != 2])
    assert torch.isfinite(others).all()


# int8, top-k: CHOCO-SGD


@pytest.mark.parametrize(
    ("algorithm", "topology", "wire", "rounds"), [(DPSGD, "ring", "top-k:0.1", 20), (Matcha, "star", "int8", 8)]
)
@pytest.mark.slow
def test_random_vectors_converge_linearly_to_their_mean(
    algorithm: type[Algorithm], topology: str, wire: str, rounds: int
) -> None:
    """The distance of the models to their mean shrinks by a constant factor, until only the rounding error remains (Koloskova et al. 2019,
    theorem 2)."""
    host = LockstepHost(algorithm, schedule_of(algorithm, N, topology), params(d=D), wire=wire)
    mean, distances = params(d=D).mean(0), [spread(host)]
    for phase in range(4):
        for k in range(phase * rounds, (phase + 1) * rounds):
            host.run_round(k, zero_gradient)
        distances.append(spread(host))
    factors = [after / before for before, after in itertools.pairwise(distances) if before > 1e-4]
    assert max(factors) < 0.85, factors
    assert distances[-1] < 0.2 * distances[0]
    assert torch.allclose(host.params.mean(0), mean, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "complete"])
def test_twice_the_default_consensus_step_still_converges(topology: str) -> None:
    schedule = schedule_of(DPSGD, N, topology)
    host = LockstepHost(DPSGD, schedule, params(d=D), wire="top-k:0.1", consensus_step=0.2)
    start = spread(host)
    run_rounds(host, 30)
    assert spread(host) < 0.2 * start


@pytest.mark.slow
def test_without_losses_the_replicas_of_edges_equal_those_of_the_paper() -> None:
    """A replica is the copy of a peer's model that its neighbours have. In the paper, there is one for each peer. In the implementation,
    there is one for each edge.

    The test computes algorithm 1 of the paper (arXiv 1902.00340) in float64 and compares the models."""
    schedule, wire, gamma, d, n = schedule_of(DPSGD, 8), "top-k:0.1", 0.1, 40, 8
    start = params(n=1, d=d).expand(n, d)  # all replicas are equal to the common model at first
    host = LockstepHost(DPSGD, schedule, start, lr=0.02, wire=wire, options=MIX_FIRST)
    x, replica = start.double(), start.double()
    w = torch.tensor(mixing_matrix(schedule, 0))
    for k in range(25):
        gradients = {i: (4 * (host.params[i] - i), 4) for i in range(n)}
        q = torch.stack([decoded(wire, row) for row in (x - replica).float()]).double()
        replica = replica + q
        x = x + gamma * (w @ replica - replica) - 0.02 * torch.stack([g / 4 for g, _ in gradients.values()]).double()
        assert [update.lost for update in host.run_round(k, partial(pick, gradients))] == [{}] * n
        torch.testing.assert_close(host.params.double(), x, rtol=1e-4, atol=1e-5)


def replicas_agree(host: LockstepHost) -> bool:
    """Return whether the two peers of every edge hold identical copies of each other's model."""
    replicas = {i: peer.mixing._edges for i, peer in enumerate(host.peers)}  # type: ignore[attr-defined]
    pairs = [(edge, replicas[j][i]) for i, edges in replicas.items() for j, edge in edges.items()]
    assert pairs
    return all(torch.equal(a.own_replica, b.neighbor_replica) and a.stamp == b.stamp for a, b in pairs)


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "wire"), [(DPSGD, "top-k:0.1"), (Matcha, "int8"), (ChocoSGD, "int8")])
def test_an_exchange_that_counted_on_one_end_only_resets_the_edge(algorithm: type[Algorithm], wire: str) -> None:
    """An exchange may count at one peer and be dropped at the other one. No protocol can exclude this (the two generals' problem). Here it
    happens several times between peers 1 and 2. Both must then reset their copies of each other's model."""
    one_sided_losses = {(5, 1, 2), (9, 2, 1), (13, 1, 2), (14, 2, 1), (15, 1, 2)}
    host = LockstepHost(
        algorithm,
        schedule_of(algorithm),
        params(d=D),
        wire=wire,
        lost_at_one_end=lambda k, i, j: (k, i, j) in one_sided_losses,
    )
    lost = [dict(update.lost) for k in range(20) for update in host.run_round(k, zero_gradient)]
    reasons = [reason for losses in lost for reason in losses.values()]
    assert reasons.count("restarted") >= 2 * N + 2, (
        "all edges in the first round, because the models differ, and this edge again later"
    )
    assert replicas_agree(host)
    before = spread(host) + 1e-4  # int8 has already reached the rounding error
    assert [u.lost for k in range(20, 45) for u in host.run_round(k, zero_gradient) if u.lost] == []
    assert spread(host) < 0.5 * before


@pytest.mark.slow
def test_a_restarted_process_resets_its_edges_and_converges_again() -> None:
    start = params(d=D)[0].expand(N, D)
    host = LockstepHost(DPSGD, schedule_of(DPSGD), start, wire="int8")
    for k in range(5):
        host.run_round(k, varying_gradient)
    old = host.peers[3].state
    state = type(old)(
        3,
        N,
        start[3].clone(),
        PlainSGD(start[3].clone(), 0.1),
        4,
        "peers",
        wire=old.wire,
        consensus_step=old.consensus_step,
    )
    host.peers[3] = DPSGD(state)
    assert [dict(u.lost) for u in host.run_round(5, zero_gradient)][3] == {2: "restarted", 4: "restarted"}
    assert replicas_agree(host)
    before = spread(host)
    for k in range(6, 20):
        assert all(not u.lost for u in host.run_round(k, zero_gradient))
    assert spread(host) < 0.5 * before


@gossip
def test_a_random_payload_changes_nothing(algorithm: type[GossipAlgorithm], wire: str) -> None:
    """Peer 0 receives a vector that consists of invalid bytes. Their checksum is correct, so the cause is a bug or a hostile peer, and not
    the network."""
    host = LockstepHost(algorithm, schedule_of(algorithm, 2), params(n=2, d=D), wire=wire)
    run_rounds(host, 5)
    peer, plan = host.peers[0], next(p for k in range(99) if (p := host.schedule.plan(k, 0)).neighbors)
    assert isinstance(peer, GossipAlgorithm)
    before = peer.state.params.clone()
    payload = peer.mixing.exchange(plan).send[1].clone()
    payload[8:] = 0xFF
    done = Accumulated(torch.zeros(0), 0, 0, 0.0, (), "")
    update = peer.mixing.mix_(plan, Inbox({1: payload}), done)
    assert (update.lost, update.num_received, update.neighbor_distance) == ({1: "corrupt"}, 0, None)
    assert torch.equal(peer.state.params, before)


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["bf16", "int8"])
def test_a_ring_finds_the_minimum_of_different_quadratics(wire: str) -> None:
    """At the minimum, the gradients of single peers are large, and only their sum is 0. So rounding errors have an effect even there. The
    result must still be close to the one without rounding."""
    rounded, exact = (
        LockstepHost(RingAllReduce, schedule_of(RingAllReduce, 4), torch.zeros(4, 5), lr=0.05, wire=name)
        for name in (wire, "fp32")
    )
    for k in range(40):
        rounded.run_round(k, quadratic)
        exact.run_round(k, quadratic)
    found, minimum = rounded.params[0], exact.params[0]
    assert float((found - minimum).norm() / minimum.norm()) < 0.02
