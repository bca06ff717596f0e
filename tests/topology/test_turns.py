"""Tests MATCHA's matchings in turns: their frequencies and gaps, their mixing matrices, and the schedule after a repair."""

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine_topology import MatchaSchedule, Schedule, build, describe, solutions
from grapevine_topology.describe import MEASURED_ROUNDS, describe_matcha
from grapevine_topology.graph import Matrix
from grapevine_topology.healing import repaired
from grapevine_topology.turns import busy_rounds, in_turn
from tests.topology.test_matcha import graph_0

MILLION = 10**6
millionths = st.lists(st.integers(0, MILLION) | st.sampled_from([0, MILLION // 2, MILLION]), min_size=1, max_size=12)
seeds = st.integers(0, 2**32)
first_rounds = st.sampled_from([0, 10**9, 10**18]) | st.integers(0, 10**9)


def in_turns(name: str, num_peers: int, budget: float = 0.5, seed: int = 0) -> MatchaSchedule:
    return MatchaSchedule(build(name, num_peers), budget, seed, takes_turns=True)


def matrix(schedule: Schedule, round: int, peers: Sequence[int]) -> Matrix:
    weights = np.zeros((schedule.num_peers, schedule.num_peers))
    for plan in (schedule.plan(round, peer) for peer in peers):
        weights[plan.peer, [plan.peer, *plan.neighbors]] = plan.self_weight, *plan.weights
    return weights[np.ix_(peers, peers)]


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(millionths, seeds, first_rounds)
def test_each_matching_has_its_frequency_in_every_window(units: list[int], seed: int, first: int) -> None:
    """The bound on the error of every window also bounds the gaps."""
    frequencies = tuple(each / MILLION for each in units)
    rounds = [in_turn(frequencies, seed, first + k) for k in range(100)]
    assert set(map(len, rounds)) <= {math.floor(sum(units) / MILLION), math.ceil(sum(units) / MILLION)}
    for j, p in enumerate(frequencies):
        errors = np.cumsum([0, *((j in active) - p for active in rounds)])
        assert np.ptp(errors) <= (1 + math.ceil(math.log2(len(units))) if 0 < p < 1 else 0) + 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("frequencies", [(0.5, 0.5), (0.500001, 0.499999), (0.333333,) * 3, (0.35, 0.35, 0.3)])
def test_frequencies_that_sum_to_one_leave_no_round_idle_despite_rounding(frequencies: tuple[float, ...]) -> None:
    assert busy_rounds(frequencies, 3, MILLION)[-1] == MILLION - 1
    assert all(len(in_turn(frequencies, 3, round)) == 1 for round in range(0, 10**9, 10**7 + 1))


@pytest.mark.parametrize("num_peers", [3, 4, 7, 8, 32])
def test_a_ring_mixes_in_every_round(num_peers: int) -> None:
    schedule = in_turns("ring", num_peers, budget=1 / (2 + num_peers % 2))
    assert all(len(schedule.active(round)) == 1 for round in (*range(100), *range(10**9, 10**9 + 100)))


@pytest.mark.parametrize("frequencies", [(0.1, 0.07), (0.9, 0.6), (0.0,)])
def test_busy_rounds_are_those_with_an_active_matching(frequencies: tuple[float, ...]) -> None:
    expected = [round for round in range(200) if in_turn(frequencies, 5, round)]
    assert busy_rounds(frequencies, 5, 20) == expected[:20]


@pytest.mark.slow
@pytest.mark.parametrize("members", [range(12), (0, 1, 3, 4, 5, 8, 9, 11), range(1, 15)], ids=["all", "lost", "grown"])
@pytest.mark.parametrize(("name", "budget"), [("ring", 0.5), ("star", 0.1), ("geometric", 0.3), ("complete", 1.0)])
def test_rounds_are_doubly_stochastic_and_each_window_contracts(
    name: str, budget: float, members: Sequence[int]
) -> None:
    schedule = repaired(in_turns(name, 12, budget), frozenset(members))
    for first in (0, 10**9):
        error = np.eye(len(members)) - 1 / len(members)
        for round in range(first, first + math.ceil(8 / budget)):
            weights = matrix(schedule, round, members)
            assert np.array_equal(weights, weights.T)
            assert np.allclose(weights.sum(1), 1)
            assert weights.min() >= 0
            assert weights.diagonal().min() > 0
            error = weights @ error
        assert np.linalg.norm(error, 2) < 0.95


def test_a_repaired_ring_keeps_its_turns_far_from_the_lost_peer() -> None:
    base = in_turns("ring", 12)
    schedule = repaired(base, frozenset(range(1, 12)))
    for round in range(20):
        assert schedule.plan(round, 6)[:5] == base.plan(round, 6)[:5]
        assert [11 in schedule.plan(k, 1).neighbors for k in (round, round + 1)].count(True) == 1


def test_both_schedules_are_the_same_on_every_platform_and_in_every_release() -> None:
    drawn = MatchaSchedule(graph_0, 0.5, 3)
    turns = replace(drawn, takes_turns=True)
    assert (drawn.digest(), [drawn.active(10**9 + k) for k in range(4)]) == (
        "09402a46eb8b6b4f",
        [(0, 2, 3), (0, 2, 3), (0,), (0, 3)],
    )
    assert (turns.digest(), [turns.active(10**9 + k) for k in range(4)]) == (
        "106258a17730f10d",
        [(0, 2, 3), (0, 2), (0, 2, 3), (0, 3)],
    )
    assert solutions(turns) == solutions(drawn)


@pytest.mark.slow
def test_the_description_is_that_of_the_rounds_that_run() -> None:
    assert describe_matcha(MatchaSchedule(graph_0, 0.5)) == describe(graph_0, 0.5)
    ring = describe_matcha(in_turns("ring", 8))
    assert (ring["alpha"], ring["rho"]) == pytest.approx((0.5, math.cos(2 * math.pi / 8) ** 2), abs=0.01)
    assert describe_matcha(in_turns("ring", 4))["rho"] == 0
    assert describe_matcha(in_turns("ring", 8, budget=1e-9))["rho"] == pytest.approx(1)
    sparse, error = in_turns("geometric", 16, budget=0.1), np.eye(16) - 1 / 16
    rounds = busy_rounds(sparse.solution.activation_probabilities, 0, MEASURED_ROUNDS)[-1] + 1
    for round in range(rounds):
        error = matrix(sparse, round, range(16)) @ error
    assert describe_matcha(sparse)["rho"] == pytest.approx(np.linalg.norm(error, 2) ** (2 / rounds))
