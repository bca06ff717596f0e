"""Tests AL-DSGD (He, Wang, Choromanska 2024, arXiv 2405.11389) against its paper: its formula, and the claim that the worst peer
improves."""

import math
from typing import cast

import numpy as np
import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms.al_dsgd import ALDSGD, NUM_GRAPHS
from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.core.algorithm import Algorithm, RoundGenerator, Update
from grapevine.gossip.core.effects import Answer, Exchange
from grapevine.system.limits import MAX_PEERS
from grapevine_topology import RoundPlan
from tests.gossip.lockstep import LockstepHost
from tests.gossip.test_contract import params, schedule_of, zero_gradient
from tests.gossip.test_papers import LR, QUADRATICS, TARGETS, D, N, mixing_matrix, quadratic

CURVATURE = torch.linspace(0.2, 1.0, 10)


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["star", "random-regular"])
def test_the_update_equals_that_of_the_paper(topology: str) -> None:
    """The test computes the formula of the paper in float64 and compares the models. Each peer averages with its neighbours, where the two
    leaders have more weight. Then it moves towards each leader."""
    schedule = schedule_of(ALDSGD, N, topology)
    start = np.random.default_rng(0).normal(size=(N, D))
    host = LockstepHost(ALDSGD, schedule, torch.tensor(start, dtype=torch.float32), lr=LR)
    x, loss = start.astype(np.float32).astype(np.float64), np.full(N, np.nan)
    leaders = set()
    for k in range(30):
        half = x - LR * np.stack([a.T @ (a @ (row - c)) for a, row, c in zip(QUADRATICS, x, TARGETS, strict=True)])
        seen = np.array([1.0 + (5 * i + 3 * k) % 7 for i in range(N)])  # the losses of `changing_losses`
        loss = seen if k == 0 else 0.9 * loss + 0.1 * seen
        w = mixing_matrix(schedule, k)
        x = half.copy()
        for i in range(N):
            plan = schedule.plan(k, i)
            if not plan.neighbors:
                continue
            degree = {j: len(schedule.plan(k, j).neighbors) for j in (i, *plan.neighbors)}
            best = min(degree, key=lambda j: (loss[j], j != i, j))
            hub = min(degree, key=lambda j: (-degree[j], j != i, j))
            leaders.add((best == i, hub == i))
            y = w[i] @ half
            y = (1 - 0.3 - 0.1) * y + 0.3 * half[best] + 0.1 * half[hub]
            x[i] = y - 0.2 * (y - half[best]) - 0.2 * (y - half[hub])
        host.run_round(k, quadratic)
        np.testing.assert_allclose(host.params.numpy(), x, rtol=1e-3, atol=1e-4)
    assert {(True, True), (False, True)} <= leaders
    assert topology != "star" or (False, False) in leaders


def noisy(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
    """Return the gradient of 4 samples for the loss 0.5 x'Hx, which is the same for all peers.

    The mean gradient contains random noise with a standard deviation of 1."""
    generator = torch.Generator().manual_seed(1000 * k + i)
    return 4 * (CURVATURE * x + torch.randn(10, generator=generator)), 4


def worst_loss(algorithm: type[Algorithm]) -> float:
    """Return the loss of the worst peer, averaged over rounds 50 to 120. The algorithm itself gets the losses only with noise."""
    host = LockstepHost(
        algorithm,
        schedule_of(algorithm, 8, "star"),
        torch.full((8, 10), 3.0),
        lr=0.1,
        losses=lambda k, i, x: float(0.5 * (CURVATURE * x * x).sum()) + 0.5 * math.sin(12.9 * i + 78.2 * k),
    )
    worst = []
    for k in range(120):
        host.run_round(k, noisy)
        worst.append(float((0.5 * CURVATURE * host.params.square()).sum(1).max()))
    return sum(worst[50:]) / 70


@pytest.mark.slow
def test_with_equal_data_the_worst_peer_is_better_than_that_of_dpsgd() -> None:
    assert worst_loss(ALDSGD) < 0.9 * worst_loss(DPSGD)


def test_the_graphs_alternate() -> None:
    schedule = schedule_of(ALDSGD, 8, "star")
    hubs = {max(range(8), key=schedule.control_graph(k).degree) for k in range(NUM_GRAPHS)}
    assert len(hubs) > 1
    assert schedule.control_graph(0) == schedule.control_graph(NUM_GRAPHS)
    assert {j for k in range(NUM_GRAPHS) for j in schedule.control_graph(k).neighbors(3)} <= set(schedule.links(0, 3))


class WrongHeader(ALDSGD):
    """AL-DSGD in which peer 0 sends a wrong loss and a wrong number of neighbours. Each peer sends these two numbers with its model."""

    header = (1.0, 2.0)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        score = super().round(plan)
        answer: Answer | None = None
        while True:
            try:
                step = score.send(answer)
            except StopIteration as end:
                return cast(Update, end.value)
            if isinstance(step, Exchange) and plan.peer == 0:
                self._header.copy_(torch.tensor(self.header))
            answer = yield step


@pytest.mark.parametrize(
    "header", [(math.nan, 1.0), (-math.inf, 1.0), (0.1, 0.0), (0.1, float(MAX_PEERS)), (0.1, math.nan)]
)
def test_with_an_invalid_header_both_ends_drop_the_exchange(
    header: tuple[float, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WrongHeader, "header", header)
    start = params(n=4)
    host = LockstepHost(WrongHeader, schedule_of(ALDSGD, 4), start)
    updates = host.run_round(0, zero_gradient)
    assert [dict(update.lost) for update in updates] == [
        {1: "corrupt", 3: "corrupt"},
        {0: "corrupt"},
        {},
        {0: "corrupt"},
    ]
    assert torch.equal(host.params[0], start[0]), "all exchanges of peer 0 were dropped"
    assert not torch.equal(host.params[1], start[1]), "the exchange with peer 2 counts"


@pytest.mark.parametrize("loss", [1e30, math.inf])
def test_a_peer_with_a_great_or_unknown_loss_is_accepted(loss: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WrongHeader, "header", (loss, 2.0))
    updates = LockstepHost(WrongHeader, schedule_of(ALDSGD, 4), params(n=4)).run_round(0, zero_gradient)
    assert [(dict(update.lost), update.num_received) for update in updates] == [({}, 2)] * 4
