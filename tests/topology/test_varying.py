"""Tests topologies whose edges change from round to round against the theorems of their papers."""

from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from grapevine_topology import RandomPairsSchedule, Schedule, TopologyError, build_varying
from grapevine_topology.base_graph import base_graph
from grapevine_topology.varying import EquiDynSchedule, PeriodicSchedule, basis_rho, pairs_of_shift

ALGORITHMS_PAGE = Path(__file__).parents[2] / "docs" / "reference" / "algorithms.md"
Matrix = NDArray[np.float64]


def mixing_matrix(schedule: Schedule, k: int) -> Matrix:
    """Return the mixing matrix W(k) [n, n]. Row i contains the weights with which peer i averages the models in round k."""
    w = np.zeros((schedule.num_peers, schedule.num_peers))
    for i in range(schedule.num_peers):
        plan = schedule.plan(k, i)
        w[i, i] = plan.self_weight
        w[i, list(plan.neighbors)] = plan.weights
    return w


@pytest.mark.slow
@pytest.mark.parametrize("k", [1, 2, 4])
def test_base_graph_reaches_exact_consensus_for_any_number_of_peers(k: int) -> None:
    """After all rounds of the schedule, every peer has the exact mean of all models (Takezawa et al. 2023, theorem 1).

    So the product of the mixing matrices has the value 1/n everywhere. In each round, a peer has at most k neighbours. There are at most 2
    log_{k+1}(n) + 2 rounds."""
    for n in range(k + 1, 65):
        product = np.eye(n)
        rounds = base_graph(n, k)
        assert len(rounds) <= 2 * np.log(n) / np.log(k + 1) + 2
        for weights in rounds:
            w = np.zeros((n, n))
            for (i, j), weight in weights.items():
                assert 0 <= i < j < n
                w[i, j] = w[j, i] = weight
            assert np.count_nonzero(w, axis=1).max() <= k
            self_weights = 1 - w.sum(1)
            assert self_weights.min() > -1e-12, "the weights of a peer's neighbours sum to at most 1"
            product = (w + np.diag(self_weights)) @ product
        np.testing.assert_allclose(product, 1 / n, rtol=0, atol=1e-12)


def test_number_of_rounds_of_base_graphs() -> None:
    assert {n: len(base_graph(n, 1)) for n in (5, 6, 7, 8, 10, 12, 16, 25)} == {
        **{5: 5, 6: 4, 7: 5, 8: 3, 10: 6, 12: 5, 16: 4, 25: 9}
    }
    assert len(base_graph(9, 2)) == 2
    assert [len(base_graph(n, n - 1)) for n in range(2, 12)] == [1] * 10, "with k = n - 1, one round is enough"


def test_base_2_graph_of_five_peers() -> None:
    """The expected rounds are those in figure 3 of Takezawa et al. 2023. First, four of the five peers average their models in two rounds.
    In the third round, the fifth peer exchanges with one of them, with the weight 4/5. Then the four peers average again in two rounds."""
    schedule = build_varying("base", 5)
    assert isinstance(schedule, PeriodicSchedule)
    assert schedule.rounds == (
        ((0, 1, 0.5), (2, 3, 0.5)),
        ((0, 2, 0.5), (1, 3, 0.5)),
        ((0, 1, 0.5), (3, 4, 0.8)),
        ((0, 1, 0.5), (2, 3, 0.5)),
        ((0, 2, 0.5), (1, 3, 0.5)),
    )
    assert schedule.control_graph(3).edges == ((0, 1), (0, 2), (1, 3), (2, 3), (3, 4))


@pytest.mark.parametrize("t", range(1, 7))
def test_base_graph_of_2_to_the_t_peers_is_one_peer_exponential(t: int) -> None:
    """With 2^t peers, each peer exchanges with one neighbour in a round. After any t successive rounds, all peers have the exact mean (Ying
    et al. 2021, theorem 2)."""
    schedule = build_varying("base", 2**t)
    assert schedule.period == t
    hops = {frozenset(i ^ schedule.plan(k, i).neighbors[0] for i in range(2**t)) for k in range(t)}
    assert hops == {frozenset({2**k}) for k in range(t)}
    for begin in range(t):
        product = np.eye(2**t)
        for k in range(begin, begin + t):
            product = mixing_matrix(schedule, k) @ product
        np.testing.assert_allclose(product, 2.0**-t, rtol=0, atol=1e-15)
    assert all(len(schedule.plan(k, 0).neighbors) == 1 for k in range(t))


@pytest.mark.parametrize("n", [2, 3, 4, 5, 8, 9, 13, 16, 20])
def test_equidyn_contraction_equals_the_second_eigenvalue(n: int) -> None:
    """`contraction` is the factor by which a round reduces the squared distances between the models on average.

    The test computes it as the second eigenvalue of E[W'W]. The mean E is over all sets of pairs that a round can have: all shifts of the
    basis, and all starting peers. The result must not exceed the bound of Song et al. 2022 for OU-EquiDyn, 1 - 4/3 eta (1 - eta) (1 - rho).
    """
    schedule = EquiDynSchedule(n, seed=3)
    mean = np.zeros((n, n))
    for u in schedule.basis:
        for start in range(n):
            w = np.eye(n)
            for i, j in pairs_of_shift(n, u, start):
                w[i, j] = w[j, i] = schedule.weight
                w[i, i] = w[j, j] = 1 - schedule.weight
            mean += w @ w / (n * len(schedule.basis))
    second = np.linalg.eigvalsh(mean - 1 / n)[-1]
    assert schedule.contraction == pytest.approx(second, abs=1e-9)
    assert second <= 1 - (1 - basis_rho(n, schedule.basis)) / 3 + 1e-9


@pytest.mark.slow
def test_equidyn_contraction_hardly_depends_on_the_number_of_peers() -> None:
    """With many peers, the models must become equal nearly as fast as with few. Song et al. 2022 prove that the factor of a round is O(1)
    with O(log n) shifts. For comparison, it is 1 - O(1 / n^2) for a ring, and 1 - O(1 / log n) for the one-peer exponential graph."""
    rates = {n: EquiDynSchedule(n, seed=1) for n in (8, 16, 64, 256, 1024)}
    assert max(schedule.contraction for schedule in rates.values()) < 0.75
    for n, schedule in rates.items():
        assert schedule.control_graph(0).max_degree <= 2 * len(schedule.basis) <= 4 * np.ceil(np.log2(n))


def test_equidyn_factors_in_the_documentation() -> None:
    factors = {n: f"{EquiDynSchedule(n, seed=0).contraction:.2f}" for n in (2, 8, 64, 256)}
    assert factors == {2: "0.25", 8: "0.55", 64: "0.67", 256: "0.72"}
    row = next(line for line in ALGORITHMS_PAGE.read_text().splitlines() if line.startswith("| `equidyn` | 0 or 1"))
    assert "times 0.25 (N = 2), 0.55 (8), 0.67 (64), 0.72 (256) a round" in row


def test_equidyn_contracts_random_vectors() -> None:
    schedule = EquiDynSchedule(16, seed=0)
    x = np.random.default_rng(0).normal(size=(16, 400))
    x -= x.mean(0)
    first = np.square(x).sum()
    for k in range(40):
        x = mixing_matrix(schedule, k) @ x
    assert np.abs(x.mean(0)).max() < 1e-14, "the mean must not change"
    assert 0.3 < (np.square(x).sum() / first) ** (1 / 40) < schedule.contraction


def test_equidyn_draws_all_pairings_equally_often() -> None:
    schedule = EquiDynSchedule(4, seed=5)
    counts: dict[object, int] = {}
    for k in range(6000):
        pairs = tuple((i, j) for i in range(3) for j in schedule.plan(k, i).neighbors if i < j)
        counts[pairs] = counts.get(pairs, 0) + 1
    expected = {((0, 1), (2, 3)), ((0, 3), (1, 2)), ((0, 2), (1, 3))}
    assert set(counts) == expected, "four peers always form two pairs"
    assert all(abs(count / 6000 - 1 / 3) < 0.03 for count in counts.values())


@pytest.mark.parametrize("n", [2, 5, 6])
def test_random_pairs_are_equally_likely(n: int) -> None:
    schedule = RandomPairsSchedule(n, seed=2)
    frequency = np.zeros((n, n))
    for k in range(1000):
        partners = [schedule.plan(k, i).neighbors for i in range(n)]
        assert sum(len(p) for p in partners) == n - n % 2
        for i, partner in enumerate(partners):
            for j in partner:
                assert partners[j] == (i,)
                assert j != i
                frequency[i, j] += 1
    expected = (n - n % 2) / n / (n - 1)
    off_diagonal = frequency[~np.eye(n, dtype=bool)] / 1000
    assert np.abs(off_diagonal - expected).max() < 0.05


@pytest.mark.parametrize(
    ("name", "n", "k", "message"),
    [
        ("base", 1, None, "1 peer is too few"),
        ("base", 4, 4, "--base-k: 4 is not between 1 and 3"),
        ("base", 4, 0, "--base-k: 0 is not between 1 and 3"),
        ("equidyn", 4, 2, "--base-k: equidyn does not have this option"),
    ],
)
def test_invalid_options_are_rejected(name: str, n: int, k: int | None, message: str) -> None:
    with pytest.raises(TopologyError, match=message):
        build_varying(name, n, k=k)
