"""MATCHA: computes how often each matching exchanges vectors, and with what weight the peers average them (Wang, Sahu, Yang, Joshi, Kar
2019, arXiv 1905.09435).

A matching is a set of edges that have no peer in common. In each round, only some matchings are active. The solution has two steps. First,
central_path.py computes the probabilities p with which the matchings are active. They maximise lambda_2 of the expected Laplacian,
so that vectors spread as fast as possible within the budget. Then this module computes the mixing weight alpha. It minimises rho, the
factor by which a round shrinks the expected squared distance of the peers' vectors from their mean. Both are rounded to a few digits, so
that peers with different linear algebra libraries get the same numbers.

Symbols: n peers, M matchings with the Laplacians L_j, activation probabilities p_j, communication budget C_b.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from grapevine_topology.central_path import Vector, activation_probabilities
from grapevine_topology.graph import Matching, Matrix, Topology, TopologyError, laplacian
from grapevine_topology.matching import decompose


@dataclass(frozen=True)
class MatchaPlan:
    """The solution of MATCHA for one graph and one budget.

    Attributes:
        communication_budget: The fraction of the matchings that may be active in a round, on average.
        lambda2: The second smallest eigenvalue of the expected Laplacian, sum_j p_j L_j.
        alpha: The mixing weight of a neighbour's vector.
        rho: The factor by which a round shrinks the expected squared distance of the peers' vectors from their mean.
    """

    matchings: tuple[Matching, ...]
    activation_probabilities: tuple[float, ...]
    communication_budget: float
    lambda2: float
    alpha: float
    rho: float


#: Solutions by the digest of their graph.
Solutions = Mapping[str, MatchaPlan]
_learned: dict[str, MatchaPlan] = {}
#: The usual number of steps to compute a plan.
STEPS = 50
#: The computation needs several matrices [n, n], and each has 800 MB for this number of peers.
MAX_PEERS = 10_000


def reuse_solutions(solutions: Solutions) -> None:
    """Store solutions that another process on this host computed, so that `solve` does not compute them again."""
    _learned.update(solutions)


@lru_cache(maxsize=64)  # a simulator calls this for each of its peers
def solve(topology: Topology, budget: float) -> MatchaPlan:
    """Return the plan of MATCHA for a graph. Raise TopologyError if the budget is not in (0, 1].

    p has six decimals, or more for a budget below 0.1, and never exceeds the budget. alpha has six significant digits. lambda2 and rho are
    computed from the rounded numbers."""
    learned = _learned.get(topology.digest()) if _learned else None
    if learned is not None and learned.communication_budget == budget:
        return learned
    return compute(topology, budget)


def compute(topology: Topology, budget: float, progress: Callable[[], None] = lambda: None) -> MatchaPlan:
    """Compute the MATCHA plan of a graph, bypassing the cache of `solve`.

    Args:
        progress: Called before each of about STEPS solver steps, each of which costs O(n^3).
    """
    _check_budget(budget)
    n = topology.num_peers
    if n == 1:
        return MatchaPlan((), (), budget, lambda2=0.0, alpha=0.5, rho=0.0)  # alpha is that of a pair
    if n > MAX_PEERS:
        raise TopologyError(
            f"{topology.name}: {n} peers are too many to compute the weights of MATCHA; use at most {MAX_PEERS}"
        )
    matchings = decompose(topology)
    p = _rounded(activation_probabilities(n, matchings, budget, progress), budget)
    mean, spread = np.zeros((n, n)), np.zeros((n, n))
    for p_j, matching in zip(p, matchings, strict=True):
        matching_laplacian = laplacian(n, matching)
        mean += p_j * matching_laplacian
        spread += p_j * (1 - p_j) * matching_laplacian
    alpha, rho = mixing_parameter(mean, spread, progress)
    lambda2 = float(np.linalg.eigvalsh(mean)[1])
    return MatchaPlan(matchings, tuple(map(float, p)), budget, lambda2, alpha, rho)


def _check_budget(budget: float) -> None:
    if not 0 < budget <= 1:
        raise TopologyError(f"--budget: {budget:g} is outside (0, 1]; with 1, all matchings are active in every round")


def _rounded(p: Vector, budget: float) -> Vector:
    """Round probabilities p [M] to multiples of 1e-6, so that they are the same on all hosts. For a budget below 0.1, the unit is
    smaller: by a factor of ten for each power of ten.

    If the rounded sum exceeds the budget, the last probabilities are reduced by one unit each until it does not. The function chooses them
    by index and not by size, because two equal probabilities can differ in their 16th digit, in another way on each host.
    """
    units_per_one = 10 ** min(15, 6 + max(0, math.ceil(-math.log10(budget)) - 1))
    units = [round(float(x) * units_per_one) for x in p]
    excess = sum(units) - math.floor(budget * len(p) * units_per_one + 1e-3)
    for j in reversed(range(len(units))):
        if excess > 0 and units[j] > 0:
            units[j] -= 1
            excess -= 1
    return np.array([min(x, units_per_one) / units_per_one for x in units])


def mixing_parameter(mean: Matrix, spread: Matrix, progress: Callable[[], None] = lambda: None) -> tuple[float, float]:
    """Return the optimal mixing weight alpha and its contraction factor rho.

    alpha minimises rho(alpha) = lambda_max(I - 2 alpha Lbar + alpha^2 (Lbar^2 + 2 Ltilde) - J), with J = 11'/n.

    rho is convex, 1 at alpha = 0, and at least 1 for alpha >= 2 / lambda_n(Lbar), so its minimum lies in between. The search computes the
    leading eigenvectors for only a few values of alpha. Projected onto their span, the matrix is small and has almost the same minimiser,
    which becomes the next value of alpha.

    Args:
        mean: [n, n] Lbar = sum p_j L_j, the expected Laplacian of a round.
        spread: [n, n] Ltilde = sum p_j (1 - p_j) L_j.
        progress: Called before each iteration.
    """
    from scipy.optimize import brentq  # imported here, because the import takes 0.5 s

    n = len(mean)
    second = mean @ mean + 2 * spread
    rest = np.eye(n) - 1 / n
    largest = float(np.linalg.eigvalsh(mean)[-1])
    alpha, previous = 1 / largest, 0.0
    space = np.empty((n, 0))
    while abs(alpha - previous) > 1e-9 * alpha and space.shape[1] < n:
        progress()
        vectors = np.linalg.eigh(rest - 2 * alpha * mean + alpha**2 * second)[1]  # in the order of their eigenvalues
        space = np.linalg.qr(np.hstack([space, vectors[:, -2:]]))[0]
        small = (space.T @ rest @ space, space.T @ mean @ space, space.T @ second @ space)
        end = 2 / largest
        previous, alpha = alpha, end if _slope(end, *small) <= 0 else float(brentq(_slope, 0.0, end, small, xtol=1e-14))
    alpha = float(f"{alpha:.6g}")
    return alpha, float(np.linalg.eigvalsh(rest - 2 * alpha * mean + alpha**2 * second)[-1])


def _slope(alpha: float, rest: Matrix, mean: Matrix, second: Matrix) -> float:
    """Return half of the derivative of the largest eigenvalue of rest - 2 alpha mean + alpha^2 second."""
    vector = np.linalg.eigh(rest - 2 * alpha * mean + alpha**2 * second)[1][:, -1]
    return float(vector @ (alpha * second - mean) @ vector)
