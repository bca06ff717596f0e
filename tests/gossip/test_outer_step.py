"""Tests SlowMo, DiLoCo and NoLoCo against the formulas of their papers and against local SGD.

With these algorithms, each peer makes several steps alone. Then all peers make one common step, the outer step.
"""

from collections import Counter
from functools import partial

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.optim.sgd import sgd  # creating a torch.optim.SGD imports torch._dynamo, which takes some seconds

from grapevine.gossip.algorithms.diloco import DiLoCo
from grapevine.gossip.algorithms.noloco import NoLoCo
from grapevine.gossip.algorithms.ring_all_reduce import RingAllReduce
from grapevine.gossip.algorithms.slowmo import SlowMo
from grapevine.gossip.allreduce.ring import OuterAlgorithm
from grapevine.gossip.core.algorithm import Algorithm
from grapevine.options import methods
from grapevine.options.methods import Options
from grapevine_topology import RandomPairsSchedule
from tests.gossip.lockstep import Gradients, LockstepHost
from tests.gossip.test_contract import params, schedule_of, varying_gradient, zero_gradient

N, D, LR = 6, 37, 0.1


def outer(algorithm: type[Algorithm], lr: float, momentum: float) -> Options:
    return methods.METHODS[algorithm.name].model_validate({"outer_lr": lr, "outer_momentum": momentum})


def fixed(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
    """Return a random gradient of 4 samples. It does not depend on the model x, so a test can compute the expected result."""
    return 4 * torch.randn(x.numel(), generator=torch.Generator().manual_seed(100 * k + i)), 4


def displacement(k: int, n: int = N, d: int = D) -> NDArray[np.float64]:
    """Return how far the steps of each peer move its model in round k, with the gradients of `fixed`. Shape: [n, d]."""
    rows = [fixed(k, i, torch.zeros(d))[0] / 4 for i in range(n)]
    return -LR * torch.stack(rows).double().numpy()


def ring(
    algorithm: type[OuterAlgorithm] | type[RingAllReduce],
    options: Options | None = None,
    weighting: str = "samples",
    **more: int,
) -> LockstepHost:
    start = params(1, 1, D).expand(N, D)
    return LockstepHost(
        algorithm,
        schedule_of(algorithm, N),
        start,
        lr=LR,
        weighting=weighting,
        with_displacements=True,
        options=options,
        num_params=more.get("num_params"),
    )


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [SlowMo, DiLoCo])
@pytest.mark.parametrize("gradients", [fixed, varying_gradient])
def test_an_outer_step_without_momentum_and_with_learning_rate_1_equals_local_sgd(
    algorithm: type[OuterAlgorithm], gradients: Gradients
) -> None:
    host, local_sgd = ring(algorithm), ring(RingAllReduce)
    for k in range(10):
        host.run_round(k, gradients)
        local_sgd.run_round(k, gradients)
    assert torch.equal(host.params, local_sgd.params)
    assert [p.state.samples_clock for p in host.peers] == [p.state.samples_clock for p in local_sgd.peers]


def test_slowmo_computes_algorithm_1_of_its_paper() -> None:
    """The test computes algorithm 1 of Wang et al. 2020 in float64 and compares the models.

    The learning rate is gamma_t = 0.1 / (1 + samples / 60)."""

    def factor(samples: int) -> float:
        return 1.0 / (1.0 + samples / 60.0)

    options = methods.SlowMoOptions(outer_lr=0.8, outer_momentum=0.6)
    host = ring(SlowMo, options)
    for peer in host.peers:
        peer.state.learning_rate_factor = factor
    x, u = host.params[0].double().numpy(), np.zeros(D)
    for k in range(12):
        gamma = LR * factor(4 * N * k)
        u = options.outer_momentum * u - displacement(k).mean(0) / gamma
        x = x - options.outer_lr * gamma * u
        host.run_round(k, fixed)
        np.testing.assert_allclose(host.params[0].numpy(), x, rtol=1e-5, atol=1e-6)
    assert all(torch.equal(row, host.params[0]) for row in host.params)


def test_the_outer_step_of_diloco_equals_nesterov_momentum_in_torch() -> None:
    options = methods.DiLoCoOptions()
    host = ring(DiLoCo, options)
    x = host.params[0].double()
    momentum: list[Tensor | None] = [None]
    nesterov = partial(
        sgd,
        lr=options.outer_lr,
        momentum=options.outer_momentum,
        nesterov=True,
        dampening=0,
        weight_decay=0,
        maximize=False,
    )
    for k in range(12):
        nesterov([x], [torch.from_numpy(-displacement(k).mean(0))], momentum)
        host.run_round(k, fixed)
        np.testing.assert_allclose(host.params[0].numpy(), x.numpy(), rtol=1e-5, atol=1e-6)
    assert all(torch.equal(row, host.params[0]) for row in host.params)


@pytest.mark.parametrize("algorithm", [SlowMo, DiLoCo])
def test_the_mean_omits_peers_without_finished_samples(algorithm: type[OuterAlgorithm]) -> None:
    """In round 0, only half of the peers finish samples, and the outer step uses the mean change of their models. In round 1, no peer
    finishes samples, and the model must not change."""

    def half(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
        return fixed(k, i, x) if i < N // 2 and k == 0 else (torch.zeros_like(x), 0)

    host = ring(algorithm, outer(algorithm, 1.0, 0.5), weighting="peers")
    before = host.params[0].double().numpy()
    host.run_round(0, half)
    expected = displacement(0)[: N // 2].mean(0) * (1.5 if algorithm is DiLoCo else 1.0)
    np.testing.assert_allclose(host.params[0].numpy(), before + expected, rtol=1e-5, atol=1e-6)
    then = host.params
    host.run_round(1, half)
    assert torch.equal(host.params, then)


@pytest.mark.parametrize("algorithm", [SlowMo, DiLoCo, NoLoCo])
def test_float_buffers_are_averaged_without_momentum(algorithm: type[OuterAlgorithm] | type[NoLoCo]) -> None:
    p = 20
    schedule = schedule_of(algorithm, 2)
    host = LockstepHost(algorithm, schedule, params(1, 2, D), lr=LR, options=outer(algorithm, 0.5, 0.9), num_params=p)
    if algorithm is not NoLoCo:  # SlowMo and DiLoCo need equal models at the start
        for peer in host.peers:
            peer.state.params.copy_(params(1, 2, D)[0])
    buffers = host.params[:, p:].double().numpy()
    for k in range(5):
        buffers = buffers.mean(0) + displacement(k, 2).mean(0)[p:] + np.zeros((2, 1))
        host.run_round(k, fixed)
    np.testing.assert_allclose(host.params[:, p:].numpy(), buffers, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("n", [2, 5, 6])
def test_noloco_computes_the_update_of_its_paper(n: int) -> None:
    """The test computes the formula of the paper in float64 and compares the models:
    delta <- alpha delta + beta mean D - gamma (x - mean x), and x <- x + delta.

    D is the change of a peer's model by its own steps. Each mean is over the two peers that exchange in this round."""
    options = methods.NoLoCoOptions(consensus_step=0.8)
    schedule = RandomPairsSchedule(n, seed=5)
    host = LockstepHost(NoLoCo, schedule, params(3, n, D), lr=LR, options=options)
    x, delta = params(3, n, D).double().numpy(), np.zeros((n, D))
    for k in range(12):
        w = np.eye(n)
        for i in range(n):
            for j in schedule.plan(k, i).neighbors:
                w[i, i] = w[i, j] = 0.5
        pull = options.consensus_step * (x - w @ x)
        delta = options.outer_momentum * delta + options.outer_lr * w @ displacement(k, n) - pull
        x = x + delta
        host.run_round(k, fixed)
    np.testing.assert_allclose(host.params.numpy(), x, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("lost_phase", [0, 1])
def test_noloco_keeps_the_mean_if_one_phase_of_an_exchange_is_lost(lost_phase: int) -> None:
    calls: Counter[tuple[int, int, int]] = Counter()

    def lost(k: int, i: int, j: int) -> bool:
        calls[k, i, j] += 1  # one call for each end and each of the two phases
        return (k + i) % 3 == 0 and (calls[k, i, j] > 2) == bool(lost_phase)

    options = methods.NoLoCoOptions()
    host = LockstepHost(NoLoCo, schedule_of(NoLoCo, N), params(1, N, D), lr=LR, options=options, lost=lost)
    mean, delta = params(1, N, D).double().numpy().mean(0), np.zeros(D)
    num_lost = 0
    for k in range(20):
        delta = options.outer_momentum * delta + options.outer_lr * displacement(k).mean(0)
        mean = mean + delta
        for update in host.run_round(k, fixed):
            num_lost += len(update.lost)
            assert len(update.lost) + update.num_received == 1
    np.testing.assert_allclose(host.params.mean(0).numpy(), mean, rtol=1e-4, atol=1e-5)
    assert num_lost > 10


def pulled(n: int) -> float:
    """Return which fraction q of the deviations from the mean disappears on average, when random pairs of n peers average their models.

    P is the operator that replaces the two vectors of each pair by their mean. The result q is the number for which E[I - P] = q I, applied
    to deviations from the mean. It follows from the trace of (I - P), which is 1 for each pair. All n - 1 directions are equivalent."""
    return (n // 2) / (n - 1)


@pytest.mark.parametrize("n", [5, 8])
def test_random_pairs_reduce_deviations_at_the_expected_rate(n: int) -> None:
    schedule, rounds = RandomPairsSchedule(n, seed=3), 1500
    taken = np.zeros((n, n))
    for k in range(rounds):
        for i in range(n):
            for j in schedule.plan(k, i).neighbors:
                taken[i, i] += 0.5 / rounds
                taken[i, j] -= 0.5 / rounds
    np.testing.assert_allclose(taken, pulled(n) * (np.eye(n) - 1 / n), atol=0.03)


def second_moments(alpha: float, gamma: float, n: int) -> float:
    """Return by which factor the squared distances between the models of NoLoCo change in a round, on average.

    If the factor is at least 1, NoLoCo diverges. All gradients are 0. x is a model's deviation from the mean, and delta its last change.
    The result is the spectral radius of the map that one round applies to (E||x||^2, E<x, delta>, E||delta||^2). With P and q as in
    `pulled`:

        new delta = alpha delta - gamma (I - P) x
        (I - P)^2 = I - P
        E[I - P] = q I"""
    a, g, q = alpha, gamma, pulled(n)
    new_delta = np.array([g * g * q, -2 * a * g * q, a * a])
    cross = np.array([-g * q, a, 0.0])
    x = np.array([1.0, 0.0, 0.0]) + 2 * cross + new_delta
    return float(np.abs(np.linalg.eigvals(np.stack([x, cross + new_delta, new_delta]))).max())


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 3, 8, 63])
@pytest.mark.parametrize("alpha", [0.0, 0.5, 0.75, 0.9])
def test_exactly_the_diverging_consensus_steps_of_noloco_are_refused(n: int, alpha: float) -> None:
    for gamma in np.linspace(0.02, 2.5, 125):
        refused = gamma >= methods.NoLoCoOptions(outer_momentum=alpha).max_consensus_step(n)
        radius = second_moments(alpha, float(gamma), n)
        assert refused == (radius >= 1) or abs(radius - 1) < 1e-6
    assert methods.NoLoCoOptions().max_consensus_step(n) > 1, "the defaults are fine"


def squared_distances(n: int, alpha: float, gamma: float, rounds: int) -> list[float]:
    """Return the sum of the squared distances of all models to their mean, before the first round and after each round. All gradients are
    0."""
    options = methods.NoLoCoOptions(outer_momentum=alpha, consensus_step=gamma)
    host = LockstepHost(NoLoCo, schedule_of(NoLoCo, n), params(4, n, 400), options=options)
    apart = [float((host.params - host.params.mean(0)).square().sum())]
    for k in range(rounds):
        host.run_round(k, zero_gradient)
        apart.append(float((host.params - host.params.mean(0)).square().sum()))
    return apart


@pytest.mark.slow
@pytest.mark.parametrize(("alpha", "gamma", "n"), [(0.5, 1.0, 7), (0.7, 0.5, 8)])
def test_noloco_converges_at_the_rate_of_the_second_moments(alpha: float, gamma: float, n: int) -> None:
    apart = squared_distances(n, alpha, gamma, 60)
    rate = (apart[30] / apart[0]) ** (1 / 30)
    assert rate < second_moments(alpha, gamma, n) + 0.06
    assert apart[-1] < 1e-3 * apart[0]


@pytest.mark.slow
def test_noloco_diverges_earlier_with_an_odd_number_of_peers_and_is_refused() -> None:
    n, alpha = 5, 0.8
    most = 2 * (1 - alpha**2)
    assert methods.NoLoCoOptions(outer_momentum=alpha).max_consensus_step(n) == pytest.approx(most)
    assert most < 1
    apart = squared_distances(n, alpha, 1.0, 100)
    assert max(apart[80:]) > 10 * apart[0]
    assert max(squared_distances(n, alpha, 0.6 * most, 100)[80:]) < 1e-3 * apart[0]


@pytest.mark.slow
def test_the_variance_between_peers_of_noloco_is_proportional_to_the_squared_learning_rate() -> None:
    """The paper proves this for the variance of the models after the outer steps (Kolehmainen et al. 2025)."""

    def noisy(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
        noise = torch.randn(x.numel(), generator=torch.Generator().manual_seed(1000 * k + i))
        return 4 * (0.2 * x + noise), 4

    variance = {}
    for lr in (0.05, 0.1):
        start = params(1, 1, 60).expand(8, 60)
        host = LockstepHost(NoLoCo, schedule_of(NoLoCo, 8), start, lr=lr, options=methods.NoLoCoOptions())
        seen = []
        for k in range(100):
            host.run_round(k, noisy)
            seen.append(float((host.params - host.params.mean(0)).square().mean()))
        variance[lr] = np.mean(seen[30:])
        assert max(seen[70:]) < 3 * np.mean(seen[30:70]), "it does not grow"
    assert variance[0.1] / variance[0.05] == pytest.approx(4, rel=0.1)
