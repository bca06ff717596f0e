"""Tests the rules by which sites stay at the same fraction of their training, with one learning rate."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest

from grapevine.members.loop_progress import LoopProgress
from grapevine.protocols.gossip.scripts.ending import RETURN_SECONDS
from grapevine.protocols.gossip.scripts.lockstep import LEAD, Lockstep, last_step
from grapevine.protocols.gossip.scripts.rates import Rates

AT_TEN = LoopProgress(steps=10, rounds=10)


def test_a_site_waits_only_for_a_live_one_that_is_behind() -> None:
    rule = Lockstep(100)
    assert rule.may_go_on(1, 9 + LEAD, {1: AT_TEN}, 0)
    assert not rule.may_go_on(1, 10 + LEAD, {1: AT_TEN}, 0)
    assert not rule.may_go_on(1, 10 + LEAD, {1: AT_TEN}, 99)
    assert rule.may_go_on(1, 10 + LEAD, {1: AT_TEN}, 100), "it is stuck"
    assert not rule.may_go_on(1, 50, {1: AT_TEN._replace(steps=11)}, 101), "it moves again"
    assert rule.may_go_on(1, 50, {1: AT_TEN._replace(num_ended=1)}, 102)
    assert rule.may_go_on(1, 50, {}, 102), "it is lost"


def test_a_site_that_is_cut_off_from_the_majority_waits_for_a_while() -> None:
    rule = Lockstep(1000)
    assert rule.may_go_on(1, 10, {1: AT_TEN, 2: AT_TEN}, 0)
    assert rule.may_go_on(1, 10, {1: AT_TEN}, 1)
    assert not rule.may_go_on(1, 10, {}, 2)
    assert rule.may_go_on(1, 10, {}, 2 + RETURN_SECONDS)


def test_the_shortest_length_needs_all_sites_and_stays() -> None:
    rule, own = Lockstep(100), LoopProgress(measured=1, planned=500, epoch=50)
    small = own._replace(planned=0, epoch=5)
    assert rule.shortest(own, {1: small, 2: LoopProgress()}, 0) is None
    assert rule.shortest(own, {1: small, 2: own}, 0) == (0, 5)
    assert rule.shortest(small, {0: own._replace(accumulation=1.0), 2: LoopProgress()}, 0) == (500, 50)


def test_only_a_site_that_has_trained_ends_the_others() -> None:
    ended = AT_TEN._replace(num_left=1)
    assert last_step(1, {1: ended, 2: LoopProgress(steps=9)}) == 10
    assert last_step(2, {1: ended}) is last_step(1, {1: ended._replace(is_skipping=True)}) is None


def cosine(step: float) -> float:
    return 1 + math.cos(math.pi * (step % 40) / 40)


@pytest.mark.parametrize("lead", [-LEAD, 0, LEAD])
@pytest.mark.parametrize(
    ("other", "differs"),
    [(cosine, False), (lambda step: cosine(step + 0.9), False), (lambda step: cosine(step) / 10 ** (step > 50), True)],
)
def test_only_different_schedules_count_as_such(lead: int, other: Callable[[float], float], differs: bool) -> None:
    rates = Rates()
    for step in range(3, 100):
        theirs = LoopProgress(steps=step + lead, rates=(other(step + lead),))
        highest = rates.highest(LoopProgress(steps=step, rates=(cosine(step),)), {1: theirs})
    assert highest == (theirs.rates if differs else ())
