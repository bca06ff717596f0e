"""Tests when the peers of scripts calculate their mean model."""

from __future__ import annotations

import pytest

from grapevine.gossip.ending import GRACE_SECONDS, Ending
from grapevine.members.loop_progress import LoopProgress

TIMEOUT = 100


def due_at(num_ended: int, *, waits_for_all: bool, is_stuck: bool = False) -> int | None:
    """Return after how many seconds the mean is due, if so many of four scripts have ended."""
    ending = Ending(TIMEOUT, waits_for_all=waits_for_all)
    for now in range(10 * TIMEOUT):
        loops = [LoopProgress(num_ended=i < num_ended, steps=0 if is_stuck else now) for i in range(4)]
        if ending.is_due(1, loops, 0.1, now):
            return now
    return None


@pytest.mark.parametrize(("num_ended", "seconds"), [(0, None), (1, None), (2, GRACE_SECONDS), (4, 0)])
def test_with_common_data_half_of_the_scripts_end_the_training(num_ended: int, seconds: float | None) -> None:
    assert due_at(num_ended, waits_for_all=False) == seconds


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
    ending, late = Ending(TIMEOUT, waits_for_all=False), LoopProgress(num_ended=1, is_skipping=True)
    assert not any(ending.is_due(1, [late, LoopProgress(steps=now)], 0.1, now) for now in range(TIMEOUT))
