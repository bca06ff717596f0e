"""Tests how much extra time a late peer gets. The fastest peer needs one second for a batch."""

import pytest

from grapevine.gossip.round_closing.allowance import Allowance


def durations(wait: float, limit: float = 30.0) -> list[float]:
    """Return for how long a late peer may compute in the rounds after one wait."""
    allowance, seconds = Allowance(limit), []
    for round in range(128):
        allowance.observe_wait(0.0 if round else wait)
        allowance.observe_batch(round, 2.0)
        allowance.observe_batch(round, 1.0)
        seconds.append(allowance.extend(round, 0.0, 0.0))
    return seconds


def test_a_peer_that_has_not_waited_catches_up_at_once() -> None:
    assert not any(durations(0.01))


@pytest.mark.parametrize("wait", [0.5, 1000.0])
def test_after_a_wait_a_peer_computes_as_long_as_the_fastest_one_and_later_catches_up(wait: float) -> None:
    assert durations(wait)[:10] == pytest.approx([1.0] * 10, rel=1e-3)
    assert not durations(wait)[-1]


def test_the_allowance_has_a_limit() -> None:
    assert max(durations(0.5, limit=0.25)) == 0.25
