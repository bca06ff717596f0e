"""Tests the gain of the drift correction against the eigenvalues of its recursion."""

import numpy as np
import pytest

from grapevine_topology import FixedSchedule, MatchaSchedule, Schedule, build, build_varying
from grapevine_topology.healing import HealingSchedule
from grapevine_topology.stability import DECAY, GAINS, MARGIN, contracts, stable_gain
from grapevine_topology.varying import PeriodicSchedule


def growth(schedule: Schedule, members: list[int], gain: float, rounds: int) -> float:
    """Return the spectral radius of the recursion over these rounds, without the mean of the models."""
    eye = np.eye(len(members))
    product = np.kron(np.eye(2), eye - 1 / len(members))
    for round in range(rounds):
        rows = [schedule.plan(round, i) for i in members]
        w = np.array([[row.in_neighbors.get(j, 0.0) for j in members] for row in rows])
        w += np.diag(1 - w.sum(1))
        product = np.block([[w, w], [gain * (w - eye), DECAY * eye + gain * (w - eye)]]) @ product
    return float(np.abs(np.linalg.eigvals(product)).max())


@pytest.mark.slow
@pytest.mark.parametrize("peers", [3, 5, 7, 8, 12, 32])
def test_the_gain_of_a_periodic_graph_is_near_its_limit(peers: int) -> None:
    schedule, members = build_varying("base", peers), [*range(peers)]
    gain, period = stable_gain(schedule), schedule.period or 0
    assert growth(schedule, members, MARGIN * gain, period) < 1 < growth(schedule, members, 2.5 * gain, period)


@pytest.mark.parametrize("name", ["ring", "random-regular", "exponential", "star"])
def test_the_formula_for_fixed_graphs_agrees_with_the_recursion(name: str) -> None:
    schedule, members = FixedSchedule(build(name, 16)), [*range(16)]
    gain = stable_gain(schedule)
    assert growth(schedule, members, MARGIN * gain, 1) < 1
    assert gain == GAINS[-1] or growth(schedule, members, 1.2 * MARGIN * gain, 1) > 1
    assert contracts(schedule, members, [gain, 2.5]) == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_rare_random_matchings_get_a_gain_that_stays_stable_in_later_rounds(seed: int) -> None:
    schedule = MatchaSchedule(build("star", 8), 0.1, seed)
    assert 0 < (gain := stable_gain(schedule)) < 0.15
    assert growth(schedule, [*range(8)], gain, 1500) < 1


def test_a_healed_graph_has_its_own_gain() -> None:
    schedule, members = HealingSchedule(build_varying("base", 8), 0), [0, 1, 2, 4, 5, 7]
    whole = stable_gain(schedule)
    schedule.follow(frozenset(members))
    assert 0 < (gain := stable_gain(schedule)) < whole
    assert growth(schedule, members, MARGIN * gain, 60) < 1


def test_a_schedule_that_is_not_shown_to_converge_gets_no_gain() -> None:
    """The only edge between the two halves comes after the sampled rounds."""
    halves, bridge = ((0, 1, 0.5), (2, 3, 0.5)), ((1, 2, 0.5),)
    assert stable_gain(PeriodicSchedule("rare", 4, (*[halves] * 300, bridge))) == 0
