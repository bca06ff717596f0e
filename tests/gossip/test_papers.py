"""Tests that D-PSGD, MATCHA and ring all-reduce agree with the formulas of their papers. The tests compute these in float64."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.algorithms.matcha import Matcha
from grapevine.gossip.algorithms.ring_all_reduce import RingAllReduce
from grapevine.options.methods import METHODS
from grapevine_topology import Schedule, build_varying
from tests.gossip.lockstep import LockstepHost
from tests.gossip.test_contract import schedule_of, zero_gradient

N, D, LR = 8, 5, 0.05
GENERATOR = np.random.default_rng(3)
QUADRATICS = GENERATOR.normal(size=(N, D, D))
TARGETS = GENERATOR.normal(size=(N, D))
MATRICES, CENTRES = torch.tensor(QUADRATICS).float(), torch.tensor(TARGETS).float()


def quadratic(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
    """Return the gradient of 4 samples for the loss 0.5 ||A_i (x - c_i)||^2 of peer i."""
    a = MATRICES[i]
    return 4 * (a.T @ (a @ (x - CENTRES[i]))), 4


def pick(gradients: dict[int, tuple[Tensor, int]], k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
    return gradients[i]


def mixing_matrix(schedule: Schedule, k: int) -> np.ndarray[tuple[int, int], np.dtype[np.float64]]:
    """Return the mixing matrix W(k) [n, n]. Row i contains the weights with which peer i averages the models in round k."""
    matrix = np.zeros((N, N))
    for i in range(N):
        plan = schedule.plan(k, i)
        matrix[i, i] = plan.self_weight
        for j, w in zip(plan.neighbors, plan.weights, strict=True):
            matrix[i, j] = w
    return matrix


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "topology"), [(DPSGD, "exponential"), (Matcha, "ring")])
@pytest.mark.parametrize("order", ["auto", "step-first", "mix-first"])
def test_gossip_equals_the_matrix_recursion(algorithm: type[DPSGD] | type[Matcha], topology: str, order: str) -> None:
    """The test computes X <- W(k) (X - lr * grad F(X)) in float64, or W(k) X - lr * grad F(X) for mix-first, and compares the models.

    W(k) is the mixing matrix of round k. Sources: Lian et al. 2017, algorithm 1; Wang et al. 2019, equation 2."""
    schedule = schedule_of(algorithm, N, topology, matchings="random")
    start = np.random.default_rng(0).normal(size=(N, D))
    options = METHODS[algorithm.name].model_validate({"mixing_order": order})
    host = LockstepHost(algorithm, schedule, torch.tensor(start, dtype=torch.float32), lr=LR, options=options)
    x = start.astype(np.float32).astype(np.float64)
    for k in range(25):
        gradient = np.stack([QUADRATICS[i].T @ (QUADRATICS[i] @ (x[i] - TARGETS[i])) for i in range(N)])
        w = mixing_matrix(schedule, k)
        x = w @ x - LR * gradient if order == "mix-first" else w @ (x - LR * gradient)
        host.run_round(k, quadratic)
    np.testing.assert_allclose(host.params.numpy(), x, rtol=2e-4, atol=2e-5)


@pytest.mark.parametrize(("n", "d"), [(2, 7), (3, 1000), (5, 2), (8, 1000)])
def test_ring_all_reduce_equals_a_single_machine_with_the_same_bits_on_all_peers(n: int, d: int) -> None:
    """The test computes the steps of a single machine, x <- x - lr * sum G / sum n, where n is the number of samples of each peer.

    The peers finish different numbers of samples. The model may have fewer elements than there are shards."""
    start = torch.randn(d, generator=torch.Generator().manual_seed(d))
    host = LockstepHost(RingAllReduce, schedule_of(RingAllReduce, n), start.expand(n, d), lr=LR, weighting="samples")
    x = start.double()
    for k in range(10):
        gradients = {
            i: (torch.randn(d, generator=torch.Generator().manual_seed(100 * k + i)), (k * i) % 7) for i in range(n)
        }
        total = sum(count for _, count in gradients.values())
        if total:
            x = x - LR * sum((g.double() for g, _ in gradients.values()), torch.zeros(d).double()) / total
        updates = host.run_round(k, partial(pick, gradients))
        assert len(updates) == n
    assert all(torch.equal(row, host.params[0]) for row in host.params)
    assert torch.allclose(host.params[0].double(), x, atol=1e-5)


def test_matcha_without_an_active_edge_is_a_local_step() -> None:
    schedule = schedule_of(Matcha, N, matchings="random")
    silent = [(k, i) for k in range(200) for i in range(N) if not schedule.plan(k, i).neighbors]
    assert silent
    round, peer = silent[0]
    host = LockstepHost(Matcha, schedule, torch.randn(N, D), lr=LR)
    before = host.params[peer]
    host.run_round(round, quadratic)
    gradient, samples = quadratic(round, peer, before)
    assert torch.allclose(host.params[peer], before - LR * gradient / samples, atol=1e-6)


def test_every_algorithm_is_registered_under_its_own_name() -> None:
    assert {name: cls.name for name, cls in ALGORITHMS.items()} == {name: name for name in ALGORITHMS}


@pytest.mark.parametrize("n", [5, 8])
def test_topology_base_reaches_the_mean_after_one_period(n: int) -> None:
    """The schedule of this topology repeats after some rounds (its period). Then all peers have the mean of all models, except for rounding
    (Takezawa et al. 2023; Ying et al. 2021)."""
    schedule = build_varying("base", n)
    assert schedule.period is not None
    start = torch.randn(n, D, generator=torch.Generator().manual_seed(n))
    host = LockstepHost(DPSGD, schedule, start)
    for k in range(schedule.period):
        host.run_round(2 * schedule.period + k, zero_gradient)
    assert torch.allclose(host.params, start.mean(0).expand(n, D), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("wire", "rounds"), [("fp16", 10), ("int8", 20), ("top-k:0.5", 60)])
def test_all_formats_converge_on_a_changing_topology(wire: str, rounds: int) -> None:
    start = torch.randn(6, 40, generator=torch.Generator().manual_seed(1))
    host = LockstepHost(DPSGD, build_varying("base", 6), start, wire=wire)
    for k in range(rounds):
        host.run_round(k, zero_gradient)
    mean = start.mean(0)
    assert torch.allclose(host.params.mean(0), mean, atol=1e-6)
    assert float((host.params - mean).norm() / (start - mean).norm()) < 1e-3
