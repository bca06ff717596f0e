"""The output of `grapevine plan`, which shows the properties of a topology: as JSON values, and as text with a chart of the rounds."""

import math
from typing import Any, Final

import numpy as np

from grapevine_topology.directed import DirectedSchedule
from grapevine_topology.graph import TOLERANCE, Topology
from grapevine_topology.matcha import solve
from grapevine_topology.schedule import MatchaSchedule, spectral_gap
from grapevine_topology.turns import busy_rounds
from grapevine_topology.varying import VaryingSchedule

#: `describe_matcha` multiplies the mixing matrices of this many rounds, not counting idle ones.
MEASURED_ROUNDS: Final = 256


def describe(topology: Topology, budget: float) -> dict[str, Any]:
    """Return the properties of a topology as JSON values. spectral_gap is that of D-PSGD's mixing matrix. For the rest, see
    `MatchaPlan`."""
    plan = solve(topology, budget)
    return {
        "num_peers": topology.num_peers,
        "num_edges": len(topology.edges),
        "matchings": [[list(edge) for edge in matching] for matching in plan.matchings],
        "activation_probabilities": list(plan.activation_probabilities),
        "lambda2": plan.lambda2,
        "alpha": plan.alpha,
        "rho": plan.rho,
        "spectral_gap": spectral_gap(topology),
        "expected_matchings_per_round": sum(plan.activation_probabilities),
    }


def describe_matcha(schedule: MatchaSchedule) -> dict[str, Any]:
    """Return the result of `describe` for a schedule.

    If the matchings take turns, alpha and rho are measured on the first rounds. alpha is the mean weight of an active edge. rho is the
    factor per round by which these rounds together shrink the squared distance of the peers' vectors from their mean, in the worst case."""
    facts = describe(schedule.topology, schedule.budget)
    rounds = busy_rounds(schedule.solution.activation_probabilities, schedule.seed, MEASURED_ROUNDS)
    if not (schedule.takes_turns and rounds):
        return facts
    n = schedule.num_peers
    error, log_norm, weights = np.eye(n) - 1 / n, 0.0, list[float]()
    for round in rounds:
        plans = [schedule.plan(round, peer) for peer in range(n)]
        weights.append(sum(1 - plan.self_weight for plan in plans))
        error = np.array([np.dot((p.self_weight, *p.weights), error[[p.peer, *p.neighbors]]) for p in plans])
        error -= error.mean(0)  # rounding errors in the mean would never shrink
        if (norm := float(np.linalg.norm(error))) > TOLERANCE:
            error, log_norm = error / norm, log_norm + math.log(norm)
        else:  # all peers have the exact mean
            error[:] = 0
    matchings = schedule.solution.matchings
    alpha = sum(weights) / sum(2 * len(matchings[j]) for round in rounds for j in schedule.active(round))
    norm = float(np.linalg.norm(error, 2))
    return facts | {"alpha": alpha, "rho": norm and math.exp(2 * (log_norm + math.log(norm)) / (rounds[-1] + 1))}


def describe_varying(schedule: VaryingSchedule, rounds: int) -> dict[str, Any]:
    """Return the properties of a topology whose edges change, as JSON values. num_edges and max_degree refer to the edges of all rounds
    together. `rounds` has the requested number of rounds, each as a list of edges [i, j, weight]."""
    union = schedule.control_graph(0)
    plans = [[schedule.plan(k, i) for i in range(schedule.num_peers)] for k in range(rounds)]
    return {
        "num_peers": schedule.num_peers,
        "num_edges": len(union.edges),
        "max_degree": union.max_degree,
        "max_degree_in_a_round": max((len(plan.neighbors) for plans_k in plans for plan in plans_k), default=0),
        "rounds_to_consensus": schedule.period,
        "contraction": schedule.contraction,
        "rounds": [
            [[p.peer, j, w] for p in plans_k for j, w in zip(p.neighbors, p.weights, strict=True) if p.peer < j]
            for plans_k in plans
        ],
    }


def describe_directed(schedule: DirectedSchedule) -> dict[str, Any]:
    """Return the properties of a directed topology as JSON values. The gap and the limits of the push-sum weights refer to one period."""
    values, vectors = np.linalg.eig(schedule.product())
    *_, second, first = np.argsort(np.abs(values))
    stationary = np.abs(vectors[:, first])
    return {
        "num_peers": schedule.num_peers,
        "num_edges": len({(i, j) for edges in schedule.rounds for i, j, _ in edges}),
        "directed": True,
        "spectral_gap": float(1 - abs(values[second])),
        "push_sum_weights": (stationary / stationary.mean()).tolist(),
        "rounds": [[list(edge) for edge in edges] for edges in schedule.rounds],
    }


def draw_rounds(facts: dict[str, Any], width: int = 110) -> str:
    """Format the edges of each round as one line, grouped by weight.

    Args:
        facts: The result of `describe_varying` or `describe_directed`.
        width: The maximum number of characters in a round's edge list.
    """
    lines = []
    for number, edges in enumerate(facts["rounds"]):
        by_weight: dict[str, list[str]] = {}
        for i, j, w in edges:
            by_weight.setdefault(f"{w:.4g}", []).append(f"{i}->{j}" if facts.get("directed") else f"{i}-{j}")
        parts = [f"{' '.join(pairs)} ({weight})" for weight, pairs in by_weight.items()]
        lines.append(f"{number:>5}  {_shorten('  '.join(parts) or 'no edges', width)}")
    return "\n".join(["round  edges (with their weight)", *lines])


def draw_schedule(schedule: MatchaSchedule, rounds: int, width: int = 36) -> str:
    """Return a text chart with a row for each matching and a column for each round. A block marks an active matching.

    The last row has the number of active matchings in each round, where 9 means 9 or more.

    Args:
        width: The maximum length of a matching's name.
    """
    plan = schedule.solution
    active = [schedule.active(k) for k in range(rounds)]
    labels = [_shorten(" ".join(f"{i}-{j}" for i, j in matching), width) for matching in plan.matchings]
    column_width = max(len("active at once"), *map(len, labels))
    lines = [f"{'matching':{column_width}}  {'p':>5}  rounds 0 .. {rounds - 1}"]
    for index, (label, p) in enumerate(zip(labels, plan.activation_probabilities, strict=True)):
        blocks = "".join("█" if index in active_indices else "·" for active_indices in active)
        lines.append(f"{label:{column_width}}  {p:5.3f}  {blocks}")
    counts = "".join(str(min(len(active_indices), 9)) for active_indices in active)
    lines.append(f"{'active at once':{column_width}}  {'':5}  {counts}")
    return "\n".join(lines)


def _shorten(text: str, width: int) -> str:
    if len(text) <= width:
        return text
    kept = text[: width - 4].rsplit(" ", 1)[0]
    return f"{kept} ..."
