"""Tests QG-DSGDm (Lin et al. 2021, arXiv 2102.04761) against its paper: its formula, and the claim that it tolerates different data."""

import numpy as np
import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.algorithms.qg_dsgdm import QGDSGDm
from grapevine.gossip.core.algorithm import Algorithm
from tests.gossip.lockstep import LockstepHost, PlainSGD
from tests.gossip.test_contract import schedule_of
from tests.gossip.test_papers import LR, QUADRATICS, TARGETS, D, N, mixing_matrix, quadratic

#: The point where the sum of the gradients of all peers is 0.
OPTIMUM = np.linalg.solve(
    sum(a.T @ a for a in QUADRATICS), sum(a.T @ a @ c for a, c in zip(QUADRATICS, TARGETS, strict=True))
)


class LocalMomentum(PlainSGD):
    """SGD with momentum, as torch.optim.SGD(momentum=0.9): v <- 0.9 v + g; x <- x - lr v. Each peer has its own momentum v."""

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0, weight: float = 1.0) -> None:
        self._velocity = getattr(self, "_velocity", torch.zeros_like(gradient)) * 0.9 + gradient * scale
        super().step(self._velocity, samples_clock, weight=weight)


def distances(algorithm: type[Algorithm], lr: float, rounds: int, optimizer: type[PlainSGD] = PlainSGD) -> list[float]:
    """Return how far the peers are from the optimum after each round (root mean square distance).

    The peers form a ring and begin with equal models."""
    host = LockstepHost(algorithm, schedule_of(algorithm, N), torch.zeros(N, D), lr=lr)
    for peer in host.peers:
        peer.state.optimizer = optimizer(peer.state.params, lr)
    result = []
    for k in range(rounds):
        host.run_round(k, quadratic)
        result.append(float(np.sqrt(((host.params.numpy() - OPTIMUM) ** 2).sum(1).mean())))
    return result


def test_the_update_equals_that_of_the_paper() -> None:
    """The test computes algorithm 1 of the paper in float64 and compares the models."""
    schedule = schedule_of(QGDSGDm, N, "star")
    start = np.random.default_rng(0).normal(size=(N, D))
    host = LockstepHost(QGDSGDm, schedule, torch.tensor(start, dtype=torch.float32), lr=LR)
    x = start.astype(np.float32).astype(np.float64)
    m_hat, w = np.zeros((N, D)), mixing_matrix(schedule, 0)
    for k in range(25):
        gradient = np.stack([a.T @ (a @ (row - c)) for a, row, c in zip(QUADRATICS, x, TARGETS, strict=True)])
        mixed = w @ (x - LR * (0.9 * m_hat + gradient))
        m_hat = 0.9 * m_hat + 0.1 * (x - mixed) / LR
        x = mixed
        host.run_round(k, quadratic)
        np.testing.assert_allclose(host.params.numpy(), x, rtol=1e-3, atol=1e-4)


@pytest.mark.slow
def test_with_different_data_it_is_better_than_local_momentum_and_faster_than_no_momentum() -> None:
    """Each peer has different data, so its gradients pull it away from the common optimum. If it has its own momentum beta, this pull is
    stronger by the factor 1/(1-beta). QG-DSGDm avoids this, because its momentum follows the averaged model."""
    lr, rounds = 0.005, 120
    quasi_global, local, none = (
        distances(QGDSGDm, lr, rounds),
        distances(DPSGD, lr, rounds, LocalMomentum),
        distances(DPSGD, lr, rounds),
    )
    assert quasi_global[-1] < 0.3 * local[-1]
    reached = 1.2 * min(none)
    assert next(k for k, d in enumerate(quasi_global) if d < reached) < 0.5 * next(
        k for k, d in enumerate(none) if d < reached
    )


def test_a_peer_without_samples_makes_no_step_but_updates_its_momentum() -> None:
    host = LockstepHost(QGDSGDm, schedule_of(QGDSGDm, N), torch.randn(N, D))
    before = host.params
    host.run_round(0, lambda k, i, x: (torch.zeros(D), 0))
    for i, peer in enumerate(host.peers):
        assert isinstance(peer, QGDSGDm)
        assert isinstance(peer.state.optimizer, PlainSGD)
        assert peer.state.optimizer.clock == []
        torch.testing.assert_close(peer.momentum, 0.1 * (before[i] - peer.state.params) / 0.1, rtol=1e-4, atol=1e-5)


def test_with_learning_rate_0_a_round_only_mixes() -> None:
    """The learning rate can be 0, for instance at the beginning of a learning-rate schedule."""
    host = LockstepHost(QGDSGDm, schedule_of(QGDSGDm, N), torch.randn(N, D), lr=0.0)
    before = host.params
    host.run_round(0, quadratic)
    w = torch.tensor(mixing_matrix(host.schedule, 0)).float()
    torch.testing.assert_close(host.params, w @ before)
