"""Tests the solution that MATCHA computes for a graph against reference values, brute force and another optimisation method.

MATCHA divides the edges of a graph into matchings. In each round, every matching is active with its own probability. Only neighbours in
active matchings exchange their models. The solution contains these probabilities p and alpha, the weight of an exchange.
"""

import itertools
import pickle
from functools import partial

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from scipy.optimize import linprog

from grapevine_topology import (
    TOPOLOGIES,
    FixedSchedule,
    MatchaSchedule,
    Topology,
    TopologyError,
    build,
    decompose,
    matcha,
    reuse_solutions,
    solutions,
    solve,
)
from grapevine_topology.central_path import activation_probabilities
from grapevine_topology.graph import Matrix, laplacian
from grapevine_topology.matcha import MAX_PEERS, STEPS, compute, mixing_parameter
from tests.topology.test_graph import GRAPH_0

MATCHINGS_0 = tuple(tuple(sorted((min(e), max(e)) for e in m)) for m in GRAPH_0)
graph_0 = Topology("graph 0", 8, tuple(sorted(e for m in MATCHINGS_0 for e in m)), MATCHINGS_0)
ring_8 = build("ring", 8)


@pytest.mark.parametrize(
    ("budget", "lambda2", "alpha", "rho"),
    [
        (0.1, 0.112240, 0.56207, 0.93679),
        (0.3, 0.336721, 0.51480, 0.77652),
        (0.5, 0.561202, 0.39643, 0.64398),
        (0.7, 0.663253, 0.34093, 0.60096),
        (0.9, 0.668546, 0.30581, 0.63406),
        (1.0, 0.670023, 0.285714, 0.653777),
    ],
)
def test_solution_for_graph_0(budget: float, lambda2: float, alpha: float, rho: float) -> None:
    plan = solve(graph_0, budget)
    assert (plan.lambda2, plan.alpha, plan.rho) == pytest.approx((lambda2, alpha, rho), abs=1e-4)
    assert sum(plan.activation_probabilities) <= budget * 5 + 1e-9
    assert all(0 <= p <= 1 for p in plan.activation_probabilities)


@pytest.mark.parametrize(
    ("budget", "lambda2", "alpha", "rho"), [(0.5, 0.292893, 0.60737, 0.78391), (1.0, 0.585786, 0.436130, 0.554311)]
)
def test_solution_for_a_ring_of_8(budget: float, lambda2: float, alpha: float, rho: float) -> None:
    plan = solve(ring_8, budget)
    assert (plan.lambda2, plan.alpha, plan.rho) == pytest.approx((lambda2, alpha, rho), abs=1e-4)


def test_matcha_is_better_than_periodic_on_irregular_graphs_only() -> None:
    for budget in (0.1, 0.3, 0.5):
        assert solve(graph_0, budget).rho < periodic_rho(graph_0, budget)
        assert solve(ring_8, budget).rho > periodic_rho(ring_8, budget)
    assert periodic_rho(ring_8, 1.0) == pytest.approx(solve(ring_8, 1.0).rho, abs=1e-6)


@pytest.mark.parametrize("topology", [graph_0, ring_8, build("geometric", 7, seed=2)])
def test_rho_is_the_expected_contraction(topology: Topology) -> None:
    """rho is the factor by which a round reduces the squared distances between the models on average.

    The test computes it as ||E[W'W] - J||_2, where the mean E is over all 2^M sets of active matchings. W is the mixing matrix, and J the
    matrix that replaces each model by the mean."""
    plan = solve(topology, 0.6)
    n, num_matchings = topology.num_peers, len(plan.matchings)
    laplacians = [laplacian(n, m) for m in plan.matchings]
    expected = np.zeros((n, n))
    for pattern in itertools.product((0, 1), repeat=num_matchings):
        w = np.eye(n) - plan.alpha * sum((b * m for b, m in zip(pattern, laplacians, strict=True)), np.zeros((n, n)))
        probability = np.prod([p if b else 1 - p for b, p in zip(pattern, plan.activation_probabilities, strict=True)])
        expected += probability * (w.T @ w)
    assert np.linalg.norm(expected - np.full((n, n), 1 / n), 2) == pytest.approx(plan.rho, abs=1e-9)


@pytest.mark.slow
@settings(max_examples=12, deadline=None)
@given(st.sampled_from(sorted(TOPOLOGIES)), st.integers(4, 10), st.floats(0.02, 0.98), st.integers(0, 99))
def test_probabilities_are_optimal(name: str, n: int, budget: float, seed: int) -> None:
    """MATCHA chooses the probabilities p for which lambda_2 is as large as possible, because the models then become equal fast.

    lambda_2 is the second smallest eigenvalue of the mean Laplacian. The solution must reach an upper bound that is valid for every allowed
    p."""
    assume(name != "torus" or any(n % a == 0 for a in range(2, int(n**0.5) + 1)))
    plan = solve(build(name, n, seed=seed), budget)
    p = np.array(plan.activation_probabilities)
    assert p.sum() <= budget * len(p) + 1e-9
    assert 0 <= p.min() <= p.max() <= 1
    bound = upper_bound(np.stack([laplacian(n, m) for m in plan.matchings]), budget)
    assert plan.lambda2 == pytest.approx(bound, rel=1e-4)
    assert plan.lambda2 <= bound * (1 + 1e-9)


def upper_bound(laplacians: Matrix, budget: float) -> float:
    """Return an upper bound of lambda_2 for all allowed probabilities p, computed with Kelley's cutting planes.

    laplacians [M, n, n]: the Laplacian of each matching. L(p) is their sum, weighted with p. For every unit vector v orthogonal to 1,
    lambda_2(p) <= v' L(p) v. So a linear program with some vectors v gives an upper bound. Each iteration adds vectors: the lowest
    eigenvectors of L(p) at the solution of the program, and two combinations of the lowest two."""
    num_matchings, n, _ = laplacians.shape
    p, best, cuts = np.full(num_matchings, budget), 0.0, np.empty((0, num_matchings))
    while True:
        # This adds 4 to all elements. So the constant vector is the last eigenvector, even if p has only zeros.
        shifted = np.tensordot(p, laplacians, 1) + 4.0
        values, vectors = np.linalg.eigh(shifted)
        best, lowest = max(best, float(values[0])), vectors[:, : min(n - 1, 3)]
        mixed = [(lowest[:, 0] + lowest[:, 1]) / 2**0.5, (lowest[:, 0] - lowest[:, 1]) / 2**0.5]
        new_cuts = np.array([np.einsum("a,jab,b->j", v, laplacians, v) for v in [*lowest.T, *mixed]])
        cuts = np.vstack([cuts, new_cuts])
        rows = np.vstack([np.hstack([-cuts, np.ones((len(cuts), 1))]), [*np.ones(num_matchings), 0]])
        limits = [*np.zeros(len(cuts)), budget * num_matchings]
        solved = linprog(
            [*np.zeros(num_matchings), -1], A_ub=rows, b_ub=limits, bounds=[(0, 1)] * num_matchings + [(None, None)]
        )
        assert solved.x is not None
        p, bound = solved.x[:-1], float(solved.x[-1])
        if bound - best < 5e-5 * bound or len(cuts) > 2000:
            return bound


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "budget"), [("random-regular", 0.1), ("erdos-renyi", 0.7), ("exponential", 0.9), ("geometric", 0.7)]
)
def test_rounding_errors_hardly_change_the_probabilities(name: str, budget: float) -> None:
    """All machines must compute the same probabilities, although their rounding errors differ. The test causes such errors: it renumbers
    the peers, so all sums have another order. The results must agree in many more digits than `solve` keeps."""
    matchings = decompose(build(name, 24, seed=5))
    p = activation_probabilities(24, matchings, budget)
    for seed in range(2):
        new = [int(i) for i in np.random.default_rng(seed).permutation(24)]
        renumbered = tuple(tuple((new[i], new[j]) for i, j in matching) for matching in matchings)
        np.testing.assert_allclose(activation_probabilities(24, renumbered, budget), p, rtol=0, atol=1e-9)


def test_equivalent_matchings_get_equal_probabilities() -> None:
    for name, n in (("torus", 16), ("complete", 8), ("star", 9), ("ring", 12)):
        p = solve(build(name, n), 0.3).activation_probabilities
        assert p == (0.3,) * len(p)


def test_alpha_minimises_rho() -> None:
    p = np.array([0.9, 0.4, 0.6, 0.2, 0.8])
    laplacians = np.stack([laplacian(8, m) for m in MATCHINGS_0])
    mean, spread = np.tensordot(p, laplacians, 1), np.tensordot(p * (1 - p), laplacians, 1)
    alpha, rho = mixing_parameter(mean, spread)
    assert alpha == float(f"{alpha:.6g}")
    others = []
    for other in np.linspace(0, 2 * alpha, 201):
        matrix = np.eye(8) - 1 / 8 - 2 * other * mean + other**2 * (mean @ mean + 2 * spread)
        others.append(np.linalg.eigvalsh(matrix)[-1])
    assert rho <= min(others) + 1e-9


@pytest.mark.slow
@pytest.mark.parametrize("budget", [1e-9, 1 / 3, 0.999999])
def test_probabilities_use_the_whole_budget_but_not_more(budget: float) -> None:
    for topology in (graph_0, ring_8, build("ring", 2), build("erdos-renyi", 12, seed=1)):
        plan = solve(topology, budget)
        assert sum(plan.activation_probabilities) <= budget * len(plan.matchings) * (1 + 1e-12)
        assert sum(plan.activation_probabilities) >= 0.99 * budget * len(plan.matchings)
        assert plan.lambda2 > 0
        assert plan.rho < 1


@pytest.mark.slow
@pytest.mark.parametrize(("name", "n"), [("erdos-renyi", 64), ("torus", 144)])
def test_large_graphs_are_solved(name: str, n: int) -> None:
    topology = build(name, n)
    uniform = 0.5 * float(np.linalg.eigvalsh(topology.laplacian())[1])
    plan = solve(topology, 0.5)
    assert plan.lambda2 >= uniform * (1 - 1e-5)
    assert 0 < plan.rho < 1


@pytest.mark.parametrize("budget", [0.0, -0.1, 1.0001, float("nan")])
def test_invalid_budget_is_rejected(budget: float) -> None:
    with pytest.raises(TopologyError, match=r"outside \(0, 1\]"):
        solve(ring_8, budget)


def test_solutions_of_another_process_are_reused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    graph = build("geometric", 9)

    def schedule(budget: float = 0.4) -> MatchaSchedule:
        return MatchaSchedule(graph, budget)

    original = schedule()
    solved = pickle.loads(pickle.dumps(solutions(original)))
    assert len(solved) == 1
    monkeypatch.setattr(matcha, "_learned", {})
    monkeypatch.delattr(matcha, "activation_probabilities")
    solve.cache_clear()
    with pytest.raises(NameError):
        schedule()
    reuse_solutions(solved)
    restored = schedule()
    assert restored.digest() == original.digest()
    assert solutions(restored) == solutions(original)
    assert [restored.plan(k, 4) for k in range(20)] == [original.plan(k, 4) for k in range(20)]
    with pytest.raises(NameError):
        schedule(0.5)  # the stored solution is for another budget
    assert solutions(FixedSchedule(graph)) == {}
    solve.cache_clear()


@pytest.mark.slow
def test_the_computation_counts_its_steps_and_refuses_too_many_peers() -> None:
    for topology in (graph_0, build("ring", 101)):
        steps: list[int] = []
        assert compute(topology, 0.5, partial(steps.append, 1)) == solve(topology, 0.5)
        assert STEPS / 2 < len(steps) < 2 * STEPS
    with pytest.raises(TopologyError, match=r"ring: 10001 peers are too many .* use at most 10000"):
        compute(build("ring", MAX_PEERS + 1), 0.5)


def periodic_rho(topology: Topology, budget: float) -> float:
    """Return rho for the paper's baseline: all edges are active in a fraction `budget` of the rounds, and none in the others."""
    eigenvalues = np.linalg.eigvalsh(topology.laplacian())
    lambda_2, lambda_n = float(eigenvalues[1]), float(eigenvalues[-1])
    return 1 - budget * 4 * lambda_2 * lambda_n / (lambda_2 + lambda_n) ** 2
