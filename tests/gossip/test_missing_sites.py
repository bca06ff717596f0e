"""Tests for how long the data of a site count as missing. Site 0 observes site 1 for 100 s, and makes ten steps in a second."""

import math
from collections.abc import Callable

import pytest

from grapevine.members.absence import Absence
from grapevine.members.loop_progress import LoopProgress
from grapevine.members.script_status import ScriptStatus
from grapevine.sites.protocol.missing_sites import MissingSites
from grapevine.transport.records import decode_script, encode_script
from grapevine.wire.gossip_pb2 import Digest

Site = Callable[[int], LoopProgress | None]


def trains(now: int, end: int = 60) -> LoopProgress:
    return LoopProgress(steps=10 * min(now, end), num_ended=now >= end)


def skips(now: int) -> LoopProgress:
    return trains(now)._replace(is_skipping=True, num_ended=0)


def restarts(lost: int, joined: int, ready: int) -> Site:
    return lambda now: None if lost < now <= joined else skips(now) if joined < now <= ready else trains(now)


def watch(other: Site, own: Site = trains, missing: MissingSites | None = None, start: int = 0) -> list[Absence]:
    missing = missing or MissingSites(0, range(2), 1, 5.0)
    for now in range(start, start + 100):
        missing.update({site: loop for site, loop in enumerate((own(now), other(now))) if loop}, now)
    missing.end_loop()
    return missing.absences


MISSING: dict[str, tuple[Site, Absence]] = {
    "never there": (lambda now: None, Absence(1, 60, 600, "absent", 60, 600)),
    "lost": (restarts(20, 100, 100), Absence(1, 40, 400, "lost", 40, 400)),
    "cut off for a while": (restarts(20, 30, 30), Absence(1, 10, 100, "", 10, 100, 300)),
    "restarted": (restarts(20, 30, 35), Absence(1, 15, 150, "", 15, 150, 250)),
    "restarted after the end": (restarts(20, 70, 75), Absence(1, 40, 400, "skipping", 40, 400)),
    "ready after the end": (
        lambda now: LoopProgress(steps=600) if now == 76 else restarts(20, 70, 75)(now),
        Absence(1, 40, 400, "skipping", 40, 400),
    ),
    "twice": (lambda now: None if now > 50 else restarts(20, 30, 35)(now), Absence(1, 25, 250, "lost", 10, 100)),
    "ended": (lambda now: trains(now, end=20), Absence(1, 40, 400, "ended", 40, 400)),
    "ended between two updates": (
        lambda now: trains(now) if now < 20 else LoopProgress(steps=193, num_ended=1),
        Absence(1, 40, 407, "ended", 40, 407),
    ),
    "hangs": (lambda now: trains(min(now, 20)), Absence(1, 40, 400, "stalled", 40, 400)),
}
PRESENT: dict[str, tuple[Site, Site]] = {
    "old records": (lambda now: trains(now - now % 4), trains),
    "validates": (lambda now: trains(min(now, 20)), lambda now: LoopProgress(steps=min(10 * now, 202))),
    "old records after a pause": (lambda now: trains(max(now - now % 4 - 20, 0)), lambda now: trains(max(now - 20, 0))),
    "waits at the end": (trains, lambda now: LoopProgress(steps=min(10 * now, 602))),
    "exits after the end": (lambda now: trains(now) if now < 65 else None, trains),
    "the rest is skipped": (lambda now: trains(now, end=20), lambda now: skips(now) if now > 20 else trains(now)),
    "all resume": (lambda now: skips(20) if now < 20 else trains(now),) * 2,
}


@pytest.mark.parametrize(("other", "expected"), MISSING.values(), ids=MISSING)
def test_a_site_is_missing_while_another_one_trains_without_it(other: Site, expected: Absence) -> None:
    assert watch(other) == [expected]


@pytest.mark.parametrize(("other", "own"), PRESENT.values(), ids=PRESENT)
def test_a_site_that_misses_no_step_is_not_missing(other: Site, own: Site) -> None:
    assert watch(other, own) == []


def test_an_early_end_counts_if_only_the_last_update_sees_it() -> None:
    missing = MissingSites(0, range(2), 1, 5.0)
    missing.update({0: LoopProgress(), 1: LoopProgress()}, 0.0)
    missing.update({0: LoopProgress(steps=24, num_ended=1), 1: LoopProgress(steps=9, num_ended=1)}, 0.3)
    missing.end_loop()
    assert missing.absences == [Absence(1, 0, 15, "ended", 0, 15)]


def test_a_restarted_site_continues_the_count_of_another_one() -> None:
    missing = MissingSites(0, range(2), 1, 5.0)
    missing.inherit([Absence(0, 10, 100, "lost", 10, 100)])
    assert watch(trains, restarts(0, 0, 35), missing, start=30) == [Absence(0, 15, 150, "", 15, 150, 250)]


@pytest.mark.parametrize("ready", [30, 40], ids=["at once", "after a fast-forward"])
@pytest.mark.parametrize(
    "inherited", [[], [Absence(0, 7, 70, "lost", 7, 70)]], ids=["from before the absence", "from its middle"]
)
def test_a_restarted_site_corrects_the_old_count_that_it_has_inherited(inherited: list[Absence], ready: int) -> None:
    own, seen = restarts(0, 0, ready), Absence(0, ready - 20, 10 * (ready - 20), "", ready - 20, 10 * (ready - 20))
    missing = MissingSites(0, range(2), 1, 5.0)
    missing.inherit(inherited)
    for now in range(30, 60):
        missing.update({0: own(now) or LoopProgress(), 1: trains(now)}, now)
        missing.compare(inherited if now < ready + 2 else [seen])
    expected = seen._replace(steps_since=10 * (59 - ready))
    assert missing.absences == [expected]
    missing.compare([Absence(0, 90, 900)])  # from the other side of a later partition
    assert missing.absences == [expected]


def test_a_site_that_restarts_again_has_taken_part_only_since_then() -> None:
    missing = MissingSites(0, range(2), 1, 5.0)
    missing.inherit([Absence(0, 5, 50, "", 5, 50, 100)])
    for now in range(30, 50):
        missing.update({0: trains(now), 1: trains(now)}, now)
        if now > 31:
            missing.compare([Absence(0, 15, 150, "", 10, 100)])
    assert missing.absences == [Absence(0, 15, 150, "", 10, 100, 190)]


def test_a_short_skip_at_the_end_does_not_move_an_old_absence_there() -> None:
    missing = MissingSites(0, range(2), 1, 5.0)
    missing.inherit([Absence(0, 15, 150, "", 15, 150)])
    for now in range(30, 61):
        missing.update({0: trains(now), 1: trains(now)}, now)
    missing.update({0: LoopProgress(steps=trains(60).steps, is_skipping=True), 1: trains(60)}, 61)
    missing.compare([Absence(0, 15, 151, "", 15, 151)])
    missing.end_loop()
    assert missing.absences == [Absence(0, 15, 151, "", 15, 151, 300)]


def test_a_paused_site_takes_the_seconds_of_the_same_absence_from_another_one() -> None:
    missing = MissingSites(0, range(2), 1, 5.0)
    missing.inherit([Absence(0, 4, 300, "", 4, 300)])
    missing.compare([Absence(0, 34, 301), Absence(0, 60, 20), Absence(1, 90, 300)])
    assert missing.absences == [Absence(0, 34, 300, "", 34, 300)]


def test_a_minority_misses_the_others_only_when_it_stops_waiting() -> None:
    missing = MissingSites(0, range(3), 1, 5.0)
    missing.update(dict.fromkeys(range(3), LoopProgress()), 0)
    missing.update({0: LoopProgress(steps=1)}, 60)
    assert missing.absences == []
    missing.update({0: LoopProgress(steps=10)}, 61)
    assert [(each.site, each.steps) for each in missing.absences] == [(1, 10), (2, 10)]


def test_the_pause_between_two_loops_does_not_count() -> None:
    missing = MissingSites(0, range(2), 1, 5.0)
    watch(lambda now: None, missing=missing)
    (absence,) = watch(lambda now: None, lambda now: LoopProgress(steps=now, num_ended=1, mean=1), missing, start=900)
    assert (absence.seconds, absence.steps) == (60 + 99, 600 + 99)


def test_only_a_site_that_is_missing_at_the_end_is_called_forgotten() -> None:
    assert MISSING["twice"][1].message(has_ended=True) == (
        "the data of peer 1 were missing at the END of the training, for the last 10 s and 100 steps (25 s and 250 steps in all), "
        "because it failed or is unreachable; the model has probably forgotten them"
    )
    assert MISSING["restarted"][1].message(has_ended=True) == (
        "the data of peer 1 were missing for 15 s and 150 steps; it took part in the last 250 steps"
    )


def test_absences_travel_in_records_and_are_checked() -> None:
    status = ScriptStatus(seconds_left=0.0, missing=(MISSING["twice"][1],))
    assert decode_script(Digest(script=encode_script(status))) == status
    assert status.is_valid(2)
    for invalid in (Absence(2), Absence(1, math.nan), Absence(1, cause="other")):
        assert not ScriptStatus(missing=(invalid,)).is_valid(2)


def test_a_restarted_peer_does_not_mistake_an_early_end_for_a_failure() -> None:
    missing = MissingSites(0, range(2), 1, 5.0)
    missing.inherit([Absence(1, 9.0, 90, "ended", 9.0, 90)])
    missing.update({0: LoopProgress(steps=100), 1: LoopProgress(steps=10, num_ended=1)}, 0.0)
    assert [each.cause for each in missing.absences] == ["ended"]
