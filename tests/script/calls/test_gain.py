"""Tests the totals that a script reports to its daemon."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from grapevine.calls.messages import Totals
from grapevine.members.script_status import LIMITS
from grapevine.script.calls.advice import CURES
from grapevine.script.calls.gain import Gain


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr("grapevine.script.calls.gain.time", clock)
    monkeypatch.setattr("grapevine.script.calls.timesheet.time", clock)
    return clock


def make_steps(gain: Gain, clock: SimpleNamespace, count: int, alone: float) -> Totals:
    """Make steps of one second. alone: how long each would take on one machine."""
    for _ in range(count):
        with gain.sheet.on("shards"):
            clock.now += 1
        gain.add("alone", alone)
        gain.step()
        totals = gain.report()[1]
    return totals


def test_the_reported_gain_is_that_of_the_recent_steps(clock: SimpleNamespace) -> None:
    gain = Gain(0)
    gain.begin()
    assert make_steps(gain, clock, 50, alone=1.0).gain == pytest.approx(1.0)
    assert make_steps(gain, clock, 50, alone=3.0).gain == pytest.approx(3.0)
    assert gain.gain == pytest.approx(2.0), "the summary describes all steps"


def test_the_seconds_go_on_after_a_fast_forward_and_a_difference_ends_with_it(clock: SimpleNamespace) -> None:
    gain = Gain(0)
    gain.begin()
    make_steps(gain, clock, 20, alone=1.0)
    gain.set_problem("has other weights", differs=True)
    gain.interrupt()
    assert make_steps(gain, clock, 3, alone=1.0).problem
    gain.begin()
    totals = make_steps(gain, clock, 5, alone=1.0)
    assert (totals.seconds, totals.problem) == (25, "")


def test_every_limit_has_a_name_in_the_metrics() -> None:
    assert CURES.keys() == LIMITS.keys()
