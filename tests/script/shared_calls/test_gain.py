"""Tests the totals that a script reports to its daemon."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from grapevine.members.script_status import LIMITS
from grapevine.protocols.shared_calls.fingerprints import Fingerprint
from grapevine.protocols.shared_calls.messages import Message, Plan, Shards, Totals, View
from grapevine.script.shared_calls.exchanges import Exchanges
from grapevine.script.shared_calls.profile.advice import CURES
from grapevine.script.shared_calls.profile.gain import Gain
from grapevine.script.shared_calls.profile.kinds import Kind
from grapevine.script.shared_calls.profile.recipe import Recipe
from grapevine.script.shared_calls.profile.timesheet import Timesheet, describe, parts_of


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr("grapevine.script.shared_calls.profile.gain.time", clock)
    monkeypatch.setattr("grapevine.script.shared_calls.profile.timesheet.time", clock)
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


def test_each_moment_belongs_to_one_part(clock: SimpleNamespace) -> None:
    sheet = Timesheet()
    sheet.backdate(-8.0)
    sheet.enter("script")
    with sheet.on("whole 1"):
        clock.now += 1
        with sheet.on("shards"):
            clock.now += 2
    sheet.queue("whole 1", 3.0)
    clock.now += 4
    sheet.enter("fast_forward")
    with sheet.on("shards"):
        clock.now += 0.5
    assert describe(parts_of(sheet.read())) == (
        "where the 15.5 s went: the start 8.0 s, whole calls 4.0 s, own shards 2.0 s, loading and the rest of the script 1.0 s, "
        "fast-forwarding 0.5 s"
    )


@pytest.mark.parametrize(("longest", "waiting"), [(2.0, 0), (5.0, 3), (50.0, 4), (None, 4)])
def test_a_wait_is_for_the_slowest_machine_and_then_for_the_link(
    clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, longest: float | None, waiting: float
) -> None:
    def ask(*_: Message) -> list[Message]:
        clock.now += 4
        exchanges.link.view = View(busy=longest)
        return []

    monkeypatch.setattr("grapevine.script.shared_calls.exchanges.time", clock)
    exchanges = Exchanges(Mock(), 0)
    monkeypatch.setattr(exchanges.link, "answers", ask)
    clock.now += 2
    exchanges.gather(Shards((1, 0), "", Fingerprint()), Mock())
    parts = parts_of(exchanges.gain.sheet.read())
    assert (parts["waiting"], parts["link"]) == (waiting, 4 - waiting)


@pytest.mark.parametrize(
    ("seconds", "plan", "compressed", "ending"),
    [
        ({"shards": 1, "link gradients": 3}, Plan(), 0.1, "expect a gain of up to 3.1"),
        ({"shards": 1, "link gradients": 3}, Plan(), 1.0, "or accumulation"),
        ({"whole 1": 4, "script": 1}, Plan({}, {1: "gradients"}), 0.1, "expect a gain of up to 2.5"),
        ({"whole 1": 1, "script": 5}, Plan({}, {1: "rows"}), 0.1, "--min-batch-norm"),
        ({"shards": 3, "script": 2, "waiting": 1}, Plan(), 0.1, "--split loader"),
        ({"shards": 1, "optimizer": 2, "script": 1}, Plan(), 0.1, "a fused optimizer"),
        ({"shards": 1, "codec": 2, "link gradients": 1}, Plan(), 1.0, "on a fast link"),
    ],
)
def test_the_advice_is_for_the_largest_part_that_can_shrink(
    clock: SimpleNamespace, seconds: dict[str, float], plan: Plan, compressed: float, ending: str
) -> None:
    gain, kind = Gain(0), Kind(1, "Net", 0)
    kind.recipe, kind.compressed, kind.costs.trained_bytes = Recipe("", normalizes=True), compressed, 10**8
    gain.kinds = [kind]
    gain.begin()
    gain.see(View(plan, num_machines=4))
    for account, each in seconds.items():
        with gain.sheet.on(account):
            clock.now += each
    gain.add("alone", 4 * seconds.get("shards", 0))
    gain.step()
    assert gain.reason().endswith(ending)


def test_every_limit_has_a_name_in_the_metrics() -> None:
    assert CURES.keys() == LIMITS.keys()


@pytest.mark.parametrize(
    ("round_trip", "link_seconds", "limit"),
    [(0.04, 0.16, "latency"), (0.04, 1.0, "gradients"), (0.0, 0.16, "gradients")],
)
def test_latency_is_named_if_it_explains_the_time_on_the_link(
    clock: SimpleNamespace, round_trip: float, link_seconds: float, limit: str
) -> None:
    gain, kind = Gain(0), Kind(1, "Net", 0)
    kind.costs.trained_bytes, gain.kinds = 400_000, [kind]
    gain.begin()
    gain.see(View(num_machines=2, round_trip=round_trip))
    with gain.sheet.on("link gradients"):
        clock.now += link_seconds
    gain.step()
    gain.see(View())  # the other machine has ended
    gain.report_at_once()
    assert gain.report()[1].limit == limit
    assert ("40 ms for each round trip" in gain.reason()) == (limit == "latency")
