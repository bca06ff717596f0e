"""Computes how often each matching is active in MATCHA (matcha.py): the probabilities p that solve max_p lambda_2(sum_j p_j L_j) subject to
sum_j p_j = C_b M and 0 <= p_j <= 1.

L_j is the Laplacian of matching j, M the number of matchings, C_b the communication budget, and J = 11'/n. This is a semidefinite program
with few variables: maximise t such that S = sum_j p_j L_j - t (I - J) is positive on the complement of the constant vector. Usually,
lambda_2 is a multiple eigenvalue at the optimum. So the objective is not smooth there, and often the optimum is not unique. This module
therefore approaches it from inside, along the central path (Boyd & Vandenberghe 2004, chapter 11). For growing tau, it computes the minimum
of

    -tau t - log det(S + J) - sum_j log p_j - sum_j log(1 - p_j)

Each of these functions is strictly convex and self-concordant. So Newton's method finds the only minimum almost to machine precision, on
any host. At this minimum, t is at most (n - 1 + 2M) / tau below the optimum.

p is defined as the minimum for the last tau. So p is unique even if the optimum is not. Matchings that are equivalent in the graph get
equal probabilities. p lies in the middle of the set of optimal points, and not at a corner, as the result of an LP solver does.

The variables are scaled: u = p / C_b, and the Laplacians are scaled such that lambda_2 is 1 at u = 1. A point of the path is
[u_1 .. u_M, t], for M matchings and n peers.
"""

import itertools
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from grapevine_topology.graph import Matching, Matrix, laplacian

Vector = NDArray[np.float64]
RELATIVE_GAP = 1e-7  # the largest relative distance of lambda_2 from its maximum
NUM_TAUS = 8  # the number of values of tau, each greater than the previous one by the same factor
MAX_NEWTON_STEPS = 60  # the maximum for one value of tau
SPARSE = 150  # the number of products in a matrix multiplication that take as long as one difference of two columns
QUADRATIC_DECREMENT = 0.25  # below this Newton decrement, full steps converge quadratically without a line search


def activation_probabilities(
    num_peers: int, matchings: tuple[Matching, ...], budget: float, progress: Callable[[], None] = lambda: None
) -> Vector:
    """Return the activation probability of each matching, p [M]. Together, the matchings must connect all peers.

    Args:
        progress: Called before each of the 30 to 50 solver steps.
    """
    num_matchings = len(matchings)
    if budget >= 1 or num_matchings == 1:
        return np.full(num_matchings, min(budget, 1.0))
    barrier = _Barrier(num_peers, matchings, 1 / budget)
    num_logarithms = num_peers - 1 + 2 * num_matchings
    *taus, last_tau = np.geomspace(num_logarithms / 10, num_logarithms / RELATIVE_GAP, NUM_TAUS)
    point = barrier.start(taus[0])
    for tau in taus:
        point = _minimize(barrier, point, tau, QUADRATIC_DECREMENT, progress)
    return budget * _minimize(barrier, point, last_tau, 1e-12, progress)[:-1]


def _minimize(
    barrier: _Barrier, point: Vector, tau: float, last_decrement: float, progress: Callable[[], None]
) -> Vector:
    """Return the point with the minimum for this tau. Newton's method starts at `point`, which must satisfy the constraints. It ends when
    the Newton decrement, which is 0 at the minimum, is below last_decrement."""
    previous_decrement = np.inf
    for _ in range(MAX_NEWTON_STEPS):
        progress()
        gradient, hessian = barrier.derivatives(point, tau)
        step = _newton_step(gradient, hessian)
        slope = float(gradient @ step)
        decrement = max(0.0, -slope) ** 0.5
        if decrement < last_decrement or (decrement < 1e-3 and decrement > previous_decrement / 2):
            return point
        step_size = 1.0
        if decrement > QUADRATIC_DECREMENT:
            value = barrier.value(point, tau)
            while barrier.value(point + step_size * step, tau) > value + 0.1 * step_size * slope:
                step_size /= 2
        previous_decrement = decrement
        point = point + step_size * step
    return point


def _newton_step(gradient: Vector, hessian: Matrix) -> Vector:
    """Return the step [M + 1] that keeps the sum of the probabilities. For accuracy, the Hessian is scaled to a unit diagonal first."""
    size = len(gradient)
    scale = 1 / np.sqrt(np.diag(hessian))
    system = np.zeros((size + 1, size + 1))
    system[:size, :size] = hessian * scale[:, None] * scale
    system[: size - 1, size] = system[size, : size - 1] = scale[:-1]
    solution: Vector = np.linalg.solve(system, np.append(-gradient * scale, 0.0))
    return solution[:size] * scale


class _Barrier:
    """The log-barrier objective whose minima form the central path.

    Args:
        ceiling: The upper bound 1 / C_b of the scaled probabilities u.
    """

    def __init__(self, num_peers: int, matchings: tuple[Matching, ...], ceiling: float) -> None:
        ends = np.array([edge for matching in matchings for edge in matching])
        self._tails, self._heads = ends[:, 0], ends[:, 1]
        self._sizes = [len(matching) for matching in matchings]
        self._starts = [0, *itertools.accumulate(self._sizes)]
        self._ceiling = ceiling
        self._is_sparse = SPARSE * len(ends) < num_peers**2  # then another order of the same sums is faster
        unscaled_laplacian = laplacian(num_peers, (edge for matching in matchings for edge in matching))
        eigenvalues = np.linalg.eigvalsh(unscaled_laplacian)[1:]
        self._unit = 1 / float(eigenvalues[0])
        self._eigenvalues = self._unit * eigenvalues
        self._mean = np.full((num_peers, num_peers), 1 / num_peers)
        self._rest = np.eye(num_peers) - self._mean

    def start(self, tau: float) -> Vector:
        """Return the point with equal probabilities at which the function is smallest. There, the sum of 1 / (lambda_i - t) is tau."""
        low, high = 1 - len(self._eigenvalues) / tau, 1 - 1 / tau
        for _ in range(30):
            t = (low + high) / 2
            low, high = (t, high) if (1 / (self._eigenvalues - t)).sum() < tau else (low, t)
        return np.append(np.ones(len(self._sizes)), low)

    def value(self, point: Vector, tau: float) -> float:
        """Return the value of the function at this point. It is infinite where a constraint is violated."""
        u, t = point[:-1], float(point[-1])
        if u.min() <= 0 or u.max() >= self._ceiling:
            return np.inf
        try:
            factor = np.linalg.cholesky(self._matrix(point))
        except np.linalg.LinAlgError:
            return np.inf
        logarithms = 2 * np.log(np.diag(factor)).sum() + np.log(u).sum() + np.log(self._ceiling - u).sum()
        return float(-tau * t - logarithms)

    def derivatives(self, point: Vector, tau: float) -> tuple[Vector, Matrix]:
        """Return the gradient [M + 1] and the Hessian [M + 1, M + 1] of the function at this point.

        With R = S^-1 on the complement of the constant vector: d/du_j = -tr(R L_j) and d2/du_j du_k = tr(R L_j R L_k). The derivatives for
        t are the same with -(I - J) in place of L_j.
        """
        u, num_matchings = point[:-1], len(point) - 1
        inverse = np.linalg.inv(self._matrix(point)) - self._mean
        inverse = (inverse + inverse.T) / 2
        gradient = np.append(1 / (self._ceiling - u) - 1 / u - self._products(inverse), float(np.trace(inverse)) - tau)
        hessian = np.empty((num_matchings + 1, num_matchings + 1))
        for j, (first, end) in enumerate(itertools.pairwise(self._starts)):
            rows = inverse[self._tails[first:end]] - inverse[self._heads[first:end]]
            if self._is_sparse:
                edges = ((rows[:, self._tails] - rows[:, self._heads]) ** 2).sum(0)
                hessian[j, :num_matchings] = self._unit * self._sums(edges)
            else:
                hessian[j, :num_matchings] = self._products(self._unit * rows.T @ rows)
            hessian[j, num_matchings] = hessian[num_matchings, j] = -self._unit * float((rows**2).sum())
        hessian[num_matchings, num_matchings] = float((inverse**2).sum())
        hessian[range(num_matchings), range(num_matchings)] += 1 / u**2 + 1 / (self._ceiling - u) ** 2
        return gradient, (hessian + hessian.T) / 2

    def _matrix(self, point: Vector) -> Matrix:
        """Return the matrix S + J [n, n] at this point. It must be positive definite."""
        matrix: Matrix = self._mean - point[-1] * self._rest
        weights = self._unit * np.repeat(point[:-1], self._sizes)
        np.add.at(matrix, (self._tails, self._heads), -weights)
        np.add.at(matrix, (self._heads, self._tails), -weights)
        np.add.at(matrix, (self._tails, self._tails), weights)
        np.add.at(matrix, (self._heads, self._heads), weights)
        return matrix

    def _products(self, matrix: Matrix) -> Vector:
        """Return tr(L_j X) for the Laplacian L_j of each matching, as a vector [M], where X is the symmetric `matrix` [n, n]."""
        diagonal = np.diag(matrix)
        return self._sums(diagonal[self._tails] + diagonal[self._heads] - 2 * matrix[self._tails, self._heads])

    def _sums(self, edges: Vector) -> Vector:
        """Return the sum of the values of the edges of each matching, in the scale of the Laplacians."""
        sums: Vector = self._unit * np.add.reduceat(edges, self._starts[:-1])
        return sums
