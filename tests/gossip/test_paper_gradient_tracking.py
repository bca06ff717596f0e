"""Tests gradient tracking (DIGing, arXiv 1607.03218) against its paper: its formula, its conservation law and its accuracy.

With a constant learning rate, it must reach the optimum, which D-PSGD does not reach.
"""

import random

import numpy as np
import pytest
import torch

from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.algorithms.gradient_tracking import MAX_MISSED_ROUNDS, GradientTracking
from grapevine_topology import VARYING, build_varying
from tests.gossip.lockstep import MIX_FIRST, LockstepHost
from tests.gossip.test_contract import params, schedule_of, varying_gradient
from tests.gossip.test_paper_qg_dsgdm import distances
from tests.gossip.test_papers import LR, QUADRATICS, TARGETS, D, N, mixing_matrix, quadratic


def broken_law(host: LockstepHost, peers: range | list[int] = range(N)) -> float:
    """Return by how much the peers violate the conservation law: the greatest element of |sum_i y_i - sum_i g_i|. The law requires 0.

    y_i is the tracker of peer i, which estimates the mean gradient of all peers. g_i is its own last gradient."""
    total = torch.zeros(host.params.shape[1], dtype=torch.float64)
    for i in peers:
        peer = host.peers[i]
        assert isinstance(peer, GradientTracking)
        total += peer.tracker.double() - peer.gradient.double()
    return float(total.abs().max())


def make_host(topology: str = "ring", **options: object) -> LockstepHost:
    varies = topology in VARYING
    schedule = build_varying(topology, N) if varies else schedule_of(GradientTracking, N, topology)
    return LockstepHost(GradientTracking, schedule, params(n=N, d=D), **options)  # type: ignore[arg-type]


def test_the_update_equals_that_of_the_paper() -> None:
    """The test computes the formulas of the paper in float64 and compares the models: X <- W X - lr Y, and Y <- W Y + G(k) - G(k-1).

    W is the mixing matrix. Y contains the trackers, and G(k) the gradients of round k."""
    schedule = schedule_of(GradientTracking, N, "star")
    start = np.random.default_rng(0).normal(size=(N, D))
    host = LockstepHost(GradientTracking, schedule, torch.tensor(start, dtype=torch.float32), lr=LR / 4)
    x = start.astype(np.float32).astype(np.float64)
    y, g, w = np.zeros((N, D)), np.zeros((N, D)), mixing_matrix(schedule, 0)
    for k in range(25):
        gradient = np.stack([a.T @ (a @ (row - c)) for a, row, c in zip(QUADRATICS, x, TARGETS, strict=True)])
        y, g = w @ y + gradient - g, gradient
        x = w @ x - LR / 4 * y
        host.run_round(k, quadratic)
        np.testing.assert_allclose(host.params.numpy(), x, rtol=1e-3, atol=1e-4)


@pytest.mark.slow
def test_with_a_constant_learning_rate_it_reaches_the_optimum_and_dpsgd_does_not() -> None:
    lr, rounds = 0.02, 200
    tracking, dpsgd = distances(GradientTracking, lr, rounds), distances(DPSGD, lr, rounds)
    assert tracking[-1] < 1e-3
    assert dpsgd[-1] > 0.1
    assert dpsgd[-1] == pytest.approx(dpsgd[rounds // 2], rel=1e-3), "D-PSGD does not get nearer to the optimum"


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "equidyn"])
def test_lost_exchanges_do_not_change_the_sum_of_the_trackers(topology: str) -> None:
    rng = random.Random(2)
    lost = {(k, i, j) for k in range(30) for i in range(N) for j in range(N) if rng.random() < 0.3}
    host = make_host(topology, lr=0.01, lost=lambda k, i, j: (k, i, j) in lost)
    for k in range(30):
        host.run_round(k, varying_gradient)  # some peers finish no samples in this round
        assert broken_law(host) < 1e-4
    assert all(peer.tracker.abs().max() > 0.1 for peer in host.peers)  # type: ignore[attr-defined]


def test_an_exchange_that_counted_on_one_end_only_is_corrected_in_the_next_round() -> None:
    host = make_host(lr=0.01, lost_at_one_end=lambda k, i, j: (k, i, j) == (5, 2, 3))
    lost = []
    for k in range(10):
        updates = host.run_round(k, varying_gradient)
        lost.append({(i, j): reason for i, update in enumerate(updates) for j, reason in update.lost.items()})
        assert (broken_law(host) < 1e-4) is (k != 5)
    assert lost[5] == {(2, 3): "deadline"}
    assert lost[6] == {(2, 3): "restarted", (3, 2): "restarted"}
    assert not any(lost[7:])


@pytest.mark.slow
def test_after_a_death_the_other_peers_reach_their_own_optimum() -> None:
    alive = [i for i in range(N) if i != 3]
    host = make_host(lr=0.02, lost=lambda k, i, j: k >= 15 and 3 in (i, j))
    for k in range(315):
        host.run_round(k, quadratic)
        if k == 15:
            assert broken_law(host, alive) > 0.1, "the tracker of the dead peer is missing in the sum"
        if k == 15 + MAX_MISSED_ROUNDS:
            assert broken_law(host, alive) < 1e-4
    squares = [QUADRATICS[i].T @ QUADRATICS[i] for i in alive]
    optimum = np.linalg.solve(sum(squares), sum(s @ TARGETS[i] for s, i in zip(squares, alive, strict=True)))
    for i in alive:
        np.testing.assert_allclose(host.params[i].numpy(), optimum, atol=5e-3)


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_the_nan_of_one_peer_does_not_reach_the_others(value: float) -> None:
    host = make_host(lr=0.01)
    for k in range(3):
        host.run_round(k, varying_gradient)
    broken = host.peers[2]
    assert isinstance(broken, GradientTracking)
    broken.tracker[1] = value
    reasons = {
        reason
        for k in range(3, 12)
        for update in host.run_round(k, varying_gradient)
        for reason in update.lost.values()
    }
    assert reasons == {"corrupt"}
    others = [i for i in range(N) if i != 2]
    assert torch.isfinite(host.params[others]).all()
    assert broken_law(host, others) < 1e-4


@pytest.mark.slow
def test_float_buffers_are_mixed_as_in_dpsgd() -> None:
    """The last two elements of each vector are float buffers of the model. The peers average them, but track no gradients for them."""
    ends = []
    for algorithm, options in ((GradientTracking, None), (DPSGD, MIX_FIRST)):
        host = LockstepHost(
            algorithm, schedule_of(algorithm, N), params(n=N, d=D), lr=0.05, num_params=D - 2, options=options
        )
        for k in range(30):
            host.run_round(k, varying_gradient)
        ends.append(host.params)
    torch.testing.assert_close(ends[0][:, -2:], ends[1][:, -2:], rtol=1e-5, atol=1e-6)
    assert (ends[0][:, :-2] - ends[1][:, :-2]).abs().max() > 0.01
