"""Tests when the peers of scripts calculate their mean model."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.gossip.ending import GRACE_SECONDS, PATIENCE_SECONDS, Ending
from grapevine.members.loop_progress import ENDLESS, Claim, LoopProgress, Reason

TIMEOUT = 100


def due_at(num_ended: int, *, waits_for_all: bool, is_stuck: bool = False) -> int | None:
    """Return after how many seconds the mean is due, if so many of four scripts have ended."""
    ending = Ending(TIMEOUT, waits_for_all=waits_for_all)
    for now in range(10 * TIMEOUT):
        loops = [LoopProgress(num_ended=i < num_ended, steps=0 if is_stuck else now) for i in range(4)]
        if ending.is_due(1, loops, 0.1, now):
            return now
    return None


@pytest.mark.parametrize(("num_ended", "seconds"), [(3, None), (4, 0)])
def test_with_own_data_each_script_makes_all_its_steps(num_ended: int, seconds: float | None) -> None:
    assert due_at(num_ended, waits_for_all=True) == seconds


@pytest.mark.parametrize(("num_ended", "seconds"), [(0, None), (1, TIMEOUT)])
def test_a_script_that_has_ended_does_not_wait_for_ever(num_ended: int, seconds: float | None) -> None:
    assert due_at(num_ended, waits_for_all=True, is_stuck=True) == seconds


@pytest.mark.parametrize(("returns_at", "expected"), [(40, (90, 0)), (80, (70, 1))])
def test_a_site_that_has_ended_waits_for_one_that_is_lost_for_a_while(
    returns_at: int, expected: tuple[int, int]
) -> None:
    """The other site is lost after 10 s, and would end after 90 s."""
    ending = Ending(TIMEOUT, waits_for_all=True, return_seconds=60)
    for now in range(TIMEOUT):
        other = [] if 10 <= now < returns_at else [LoopProgress(num_ended=now >= 90, steps=now)]
        if ending.is_due(1, [LoopProgress(num_ended=1), *other], 0.1, now):
            break
    assert (now, ending.num_lost) == expected


def test_a_script_that_ends_in_its_skipped_steps_ends_no_other() -> None:
    ending, late = Ending(TIMEOUT, waits_for_all=False), LoopProgress(num_ended=1, is_skipping=True, reason=Reason.OWN)
    assert not any(ending.is_due(1, [late, LoopProgress(steps=now)], 0.1, now) for now in range(TIMEOUT))


def script(steps: int, reason: Reason = Reason.NONE) -> LoopProgress:
    has_ended = reason is not Reason.NONE
    return LoopProgress(steps=steps, reason=reason, num_ended=has_ended, num_left=has_ended)


def site(steps: int, total: int = 0, reason: Reason = Reason.NONE, stall: int = 0) -> LoopProgress:
    return script(steps, reason)._replace(ranks=1, total=total, stall=stall)


def outcome(loops: Sequence[LoopProgress], *, waits_for_all: bool = False, pause: float = 0) -> tuple[int, str] | None:
    """Return when the mean is due, and its kind. After `pause` seconds, each loop that trains makes a step per second."""
    ending = Ending(10 * TIMEOUT, waits_for_all=waits_for_all)
    for now in range(TIMEOUT):
        made = int(max(now - pause, 0))
        if ending.is_due(1, [each._replace(steps=each.steps + made * (not each.reason)) for each in loops], 0.1, now):
            return now, "open" if ending.is_open else "final"
    return None


OWN, SOON, LATE = Reason.OWN, GRACE_SECONDS, PATIENCE_SECONDS
CASES = {
    "the total is reached": ([site(400, 400, OWN), site(9, 400), site(9, 400)], (SOON, "final")),
    "a time limit": ([site(20, 400, OWN), site(20, 400)], (SOON, "open")),
    "a signal at most sites": ([site(20, 400, Reason.ALONE)] * 3 + [site(20, 400)], (SOON, "open")),
    "a lower total": ([site(20, 20, OWN), site(20, 400)], (LATE, "open")),
    "a small dataset": ([site(20, 0, OWN), site(20)], (LATE, "open")),
    "a total beside a loop without one": ([site(20, 20, OWN), site(20)], (LATE, "open")),
    "a loop that follows the run": ([site(20, 20, OWN), site(20, ENDLESS)], (SOON, "final")),
    "an endless run": ([site(20, 20, OWN), site(20, ENDLESS)._replace(claim=Claim.SETTLED)], (LATE, "open")),
    "end_run": ([site(20, 400, Reason.FOR_ALL), site(20, 400), script(3)], (SOON, "final")),
    "early stopping": ([site(20, 400, OWN, stall=3), site(20, 400, stall=2)], (SOON, "final")),
    "a time limit on a plateau": ([site(20, 400, OWN, stall=3), site(20, 400, stall=3)], (SOON, "open")),
    "a straggler": ([script(400, OWN), script(9)], (SOON, "open")),
    "one fast script": ([script(400, OWN), script(9), script(9)], None),
    "a script with fewer epochs": ([script(20, OWN), script(21)], (LATE, "open")),
}


@pytest.mark.parametrize("name", CASES)
def test_why_a_loop_has_ended_decides_whether_the_others_train_on(name: str) -> None:
    loops, expected = CASES[name]
    assert outcome(loops) == expected


@pytest.mark.parametrize("name", CASES)
def test_the_mean_leaves_out_the_steps_with_which_sites_outrun_an_ended_one(name: str) -> None:
    loops, ending = CASES[name][0], Ending(TIMEOUT, waits_for_all=False)
    ending.is_due(1, loops, 0.1, 0)
    is_outrun = name != "the total is reached" and all(each.ranks for each in loops)
    assert ending.num_outrun == is_outrun * sum(each.num_ended for each in loops)
    assert ending.is_due(1, [each._replace(num_ended=1) for each in loops], 0.1, 1)
    assert not ending.num_outrun


def test_a_loop_that_breaks_waits_while_the_others_validate() -> None:
    assert outcome([site(20, 400, OWN), site(20, 400)], pause=30) == (31, "open")


def test_with_a_barrier_a_site_at_its_total_waits_for_the_last_validation_of_another() -> None:
    assert outcome([site(400, 400, OWN), site(400, 400)], waits_for_all=True, pause=TIMEOUT) is None


def test_a_site_that_has_left_is_neither_awaited_nor_lost() -> None:
    ending = Ending(TIMEOUT, waits_for_all=True, return_seconds=60)
    left = site(20, 400, Reason.ALONE)._replace(mean=1, is_open=True)
    ended = site(400, 400, OWN)._replace(num_ended=2, num_left=2)
    assert ending.is_due(2, [left, ended], 0.1, 0)
    assert ending.is_due(2, [ended], 0.1, 1)
    assert (ending.num_lost, ending.is_open) == (0, False)


def _loops(*reasons: Reason) -> st.SearchStrategy[list[LoopProgress]]:
    steps, reason = st.integers(1, 30), st.sampled_from(reasons)
    sites = st.builds(site, steps, st.sampled_from([0, 10, 30]), reason)
    return st.lists(sites | st.builds(script, steps, reason), min_size=1, max_size=4)


@given(_loops(OWN, Reason.ALONE), _loops(Reason.NONE), st.booleans())
def test_without_early_stopping_no_loop_with_steps_left_is_ended(
    ended: list[LoopProgress], running: list[LoopProgress], waits_for_all: bool
) -> None:
    last = max(each.steps for each in ended)
    if (result := outcome([*ended, *running], waits_for_all=waits_for_all)) and result[1] == "final":
        assert all(0 < each.total <= last for each in running)
        assert not waits_for_all


@given(_loops(OWN, Reason.ALONE), _loops(Reason.NONE), st.booleans())
def test_a_loop_gets_its_mean_after_the_grace_and_within_the_patience_once_others_have_passed_it(
    ended: list[LoopProgress], running: list[LoopProgress], waits_for_all: bool
) -> None:
    result = outcome([*ended, *running], waits_for_all=waits_for_all)
    assert result is not None
    assert GRACE_SECONDS <= result[0] <= PATIENCE_SECONDS + max(each.steps for each in ended)


@given(_loops(OWN, Reason.ALONE, Reason.NONE), _loops(Reason.NONE), st.booleans())
def test_one_site_can_end_the_run_on_purpose(
    others: list[LoopProgress], running: list[LoopProgress], waits_for_all: bool
) -> None:
    loops = [site(5, 30, Reason.FOR_ALL), *others, *running]
    assert outcome(loops, waits_for_all=waits_for_all) == (GRACE_SECONDS, "final")
