"""Tests how much extra time a late peer gets. The fastest peer needs one second for a batch."""

from __future__ import annotations

import pytest

from grapevine.gossip.round_closing.allowance import CREDIT_RATE, MAX_ROUNDS, TOLERANCE, Allowance


def durations(wait: float, *, closed_after: float = 0.0, is_left_out: bool = False) -> list[float]:
    """Return the durations of the rounds of a slow device after one wait."""
    allowance, seconds = Allowance(limit=30.0), []
    allowance.observe_batch(0, 1.0)
    allowance.observe_wait(0, wait)
    for round in range(1, 2 * MAX_ROUNDS):
        allowance.observe_batch(round, 1.0)
        seconds.append(max(allowance.extend(round, 0.0, closed_after), closed_after))
        allowance.end_round(seconds[-1], is_done=False)
        if is_left_out:
            allowance.forfeit()
    return seconds


def test_a_peer_that_has_not_waited_catches_up_at_once() -> None:
    assert not any(durations(0.01))


def test_a_punctual_slow_device_gets_extra_time_only_once() -> None:
    assert set(durations(0.5, closed_after=1.0)[1:]) == {1.0}


def test_a_slow_device_exceeds_the_fastest_peer_only_once() -> None:
    assert durations(0.5)[:3] == [TOLERANCE, 1.0, 1.0]


@pytest.mark.parametrize(("wait", "total"), [(0.5, 0.5 * CREDIT_RATE), (1000.0, MAX_ROUNDS)])
def test_a_peer_catches_up_after_its_link_has_recovered(wait: float, total: float) -> None:
    assert sum(durations(wait)) == pytest.approx(total)


def test_a_peer_that_its_neighbours_have_left_out_catches_up_soon() -> None:
    assert not any(durations(10.0, is_left_out=True)[6:])
