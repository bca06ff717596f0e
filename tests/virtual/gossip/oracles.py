"""A problem whose weights record how it was trained, and plain loops that train it."""

import math
from collections.abc import Collection, Iterable
from typing import Final

import torch
from torch import Tensor

from grapevine.assembly.parts import make_schedule
from tests.virtual.gossip.cluster import Plan, Result
from tests.virtual.gossip.script import Problem, Script

#: The parts of the weights. `FITTED` has a quadratic loss with noisy targets near 1. The gradient of `CLOCK` is the same everywhere, so it
#: counts the steps, whoever computes them. `TALLY` has a weight for each peer, which only the gradients of that peer move.
FITTED, CLOCK, TALLY = slice(0, 3), 3, slice(4, 10)


def _gradient(peer: int, step: int, weights: Tensor) -> Tensor:
    errors = [each - 1 - 0.1 * math.sin(7 * peer + 3 * step + k) for k, each in enumerate(weights[FITTED].tolist())]
    return torch.tensor([*errors, -1.0, *(-float(j == peer) for j in range(6))])


PROBLEM: Final = Problem(torch.zeros(10), _gradient, lr=0.1, momentum=0.5)


def clock_after(steps: int) -> float:
    """Return the closed form of `CLOCK` on one machine."""
    return PROBLEM.lr * sum((1 - PROBLEM.momentum**k) / (1 - PROBLEM.momentum) for k in range(1, steps + 1))


def replicas(plan: Plan) -> Tensor:
    """Return the weights [peers, d] after synchronous rounds of D-PSGD, MATCHA or the gradient ring, without faults."""
    request, schedule, problem, peers = plan.request, make_schedule(plan.config), plan.problem, range(plan.peers)
    x = problem.first.repeat(plan.peers, 1)
    optimizer = torch.optim.SGD([x], problem.lr, problem.momentum)
    for step in range(plan.steps):
        before, own = x.clone(), torch.stack([problem.gradient(i, step, x[i]) for i in peers])
        x.grad = own.mean(0).repeat(plan.peers, 1) if request.sums_gradients else own.clone()
        graph = [] if request.sums_gradients else [schedule.plan(step, i) for i in peers]
        edges = [(each, j, weight) for each in graph for j, weight in zip(each.neighbors, each.weights, strict=True)]
        for each, j, weight in edges if request.mix_gradients else ():
            x.grad[each.peer] += min(weight, 1 / (1 + len(each.neighbors))) * (own[j] - own[each.peer])
        optimizer.step()
        sent = before if request.mix_gradients or request.options.get("mixing_order") == "mix-first" else x.clone()
        for each, j, weight in edges:
            x[each.peer] += weight * (sent[j] - sent[each.peer])
    return x


def common_model(result: Result, peers: Iterable[int]) -> Tensor:
    """Check that exactly these peers have succeeded, with the same bits, and return their weights [d]."""
    errors = {peer: each.error for peer, each in result.finished.items()}
    assert {peer for peer in errors if not errors[peer]} == {*peers}, errors
    return same_weights([each for each in result.finished.values() if not each.error])


def same_weights(scripts: Collection[Script]) -> Tensor:
    first, *others = scripts
    assert all(each.weights.equal(first.weights) for each in others), {each.peer: each.weights for each in scripts}
    return first.weights


def check_trained(plan: Plan, weights: Tensor, lost_steps: float = 1) -> None:
    """Check that a model has made each step once.

    In a ring, this is exact. In a graph, an average with a peer that is behind can set the model back by `lost_steps`."""
    fitted, missing = (
        weights[FITTED],
        (clock_after(plan.steps) - float(weights[CLOCK])) * (1 - PROBLEM.momentum) / PROBLEM.lr,
    )
    assert (fitted - 1).abs().max() < 0.1, fitted
    assert abs(missing) < (1e-4 if plan.request.sums_gradients else lost_steps), f"{missing} steps are missing"
    torch.testing.assert_close(weights[TALLY].sum(), weights[CLOCK])
