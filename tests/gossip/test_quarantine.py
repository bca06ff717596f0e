"""The detector of faulty peers: which sizes lead to which verdicts."""

import math

import pytest

from grapevine.gossip.robustness.quarantine import MAX_RECOVERY, RECOVERY, STREAK, WINDOW, Quarantine
from grapevine.members.anomaly import Anomaly


def observe(judge: Quarantine, *sizes: float, rounds: int = 1) -> set[int]:
    return [judge.observe(round, dict(enumerate(sizes))) for round in range(rounds)][-1]


@pytest.mark.parametrize(("streak", "recovery"), [(STREAK, RECOVERY), (14, 7), (10 * WINDOW, MAX_RECOVERY)])
def test_a_quarantine_lasts_until_the_sizes_are_normal_again(streak: int, recovery: int) -> None:
    judge = Quarantine("update")
    assert observe(judge, 100, 1, 1, rounds=streak) == {0}
    assert judge.verdicts == {0: Anomaly(0, "update", 100, 0)}
    assert observe(judge, 0, 1, 1, rounds=recovery) == {0}, "rounds without a contribution prove nothing"
    assert observe(judge, 1, 1, 1, rounds=recovery - 1) == {0}
    assert (observe(judge, 1, 1, 1), judge.verdicts) == (set(), {})


def test_only_outliers_in_a_row_lead_to_a_quarantine() -> None:
    judge = Quarantine("update")
    for _ in range(3):
        assert (observe(judge, 1, 1, 1e4, rounds=STREAK - 1), judge.verdicts) == ({2}, {})
        assert not observe(judge, 1, 1, 1)
    observe(judge, 1, 1, 1e4, rounds=STREAK)
    assert judge.is_quarantined(2)


def test_a_single_spike_is_limited_only_in_its_round() -> None:
    judge = Quarantine("update")
    assert observe(judge, 1, 1, 150) == observe(judge, 1, 1, math.nan) == {2}
    assert (observe(judge, 1, 1, 1), judge.verdicts) == (set(), {})


def test_a_size_that_was_usual_earlier_is_no_outlier() -> None:
    judge = Quarantine("update")
    observe(judge, 1, 1, 1)
    assert observe(judge, 1e-4, 1e-4, 2, rounds=2 * WINDOW) == set()


def test_two_peers_have_no_majority_unless_one_is_not_finite() -> None:
    judge = Quarantine("update")
    assert observe(judge, 1, 100) == set()
    assert judge.verdicts[1].opponents == (0,)
    assert observe(judge, 1, math.inf, rounds=STREAK) == {1}
    assert judge.is_quarantined(1)


def test_a_faulty_peer_does_not_set_the_limit_while_the_others_are_late() -> None:
    judge = Quarantine("update")
    observe(judge, 100, 0, 0)
    assert observe(judge, 100, 1, 1) == observe(judge, 100, 0, 0, rounds=WINDOW) == {0}


def test_a_decaying_learning_rate_does_not_end_a_quarantine() -> None:
    judge = Quarantine("update")
    for rate in (0.99**step for step in range(600)):
        assert observe(judge, 200 * rate, rate, rate) == {0}


@pytest.mark.parametrize(("later", "named"), [(100, []), (1, [0])], ids=["common schedule", "fault"])
def test_a_verdict_waits_until_the_others_have_reached_the_same_step(later: float, named: list[int]) -> None:
    judge = Quarantine("update")
    observe(judge, 1, 1, 1)
    assert observe(judge, 100, 0, 0, rounds=STREAK) == judge.observe(9, {0: 100, 1: 1, 2: 1}, behind=(1, 2)) == {0}
    assert not judge.verdicts
    assert [*observe(judge, 100, later, 0)] == [*judge.verdicts] == named


def test_a_dispute_outlasts_the_damage_to_the_other_side() -> None:
    judge = Quarantine("gradient")
    observe(judge, 1, 100)
    observe(judge, 50, 100, rounds=WINDOW)
    assert [*judge.verdicts] == [1]
    observe(judge, 1, 1, rounds=MAX_RECOVERY)
    assert not judge.verdicts


@pytest.mark.parametrize("others", [(1,), (1, 1)], ids=["two peers", "three peers"])
def test_a_size_below_the_limit_is_only_reported(others: tuple[int, ...]) -> None:
    judge = Quarantine("update")
    assert (observe(judge, 99, *others, rounds=2 * WINDOW), judge.verdicts) == (set(), {})
    assert [*map(judge.excess, (9, 99, math.inf))] == [0, 99, 0]


@pytest.mark.parametrize("reason", ["update", "gradient"])
def test_large_sizes_neither_begin_nor_end_a_quarantine(reason: str) -> None:
    judge = Quarantine(reason)
    observe(judge, 200, 1, 1, rounds=STREAK - 1)
    assert not observe(judge, 50, 1, 1)
    observe(judge, 200, 1, 1, rounds=STREAK)
    assert observe(judge, 50, 1, 1, rounds=WINDOW) == {0}


@pytest.mark.parametrize("reason", ["buffers", "statistics"])
def test_the_limit_applies_to_the_change_of_the_buffers_and_not_to_its_root(reason: str) -> None:
    assert observe(Quarantine(reason), math.sqrt(99), math.sqrt(101), 1, 1, 1) == {1}
