"""Tests the rules by which sites stay at the same fraction of their training, with one learning rate."""

import math
from collections.abc import Callable

import pytest

from grapevine.gossip.ending import RETURN_SECONDS
from grapevine.members.loop_progress import LEAD, LoopProgress, Reason, packed_positions
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.sites.protocol.lockstep import Lockstep, displacement_weight, last_step
from grapevine.sites.protocol.rates import Rates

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


def test_a_site_does_not_wait_for_a_majority_that_has_left_the_run() -> None:
    rule, leaving = Lockstep(1000), AT_TEN._replace(num_left=1, num_ended=1, reason=Reason.ALONE)
    assert rule.may_go_on(1, 10, {1: leaving, 2: leaving}, 0)
    assert rule.may_go_on(2, 10, {}, 1)
    assert rule.may_go_on(2, 10, {1: AT_TEN, 2: AT_TEN}, 2)  # they have returned
    assert not rule.may_go_on(2, 10, {}, 3)


def test_the_longest_length_needs_all_sites_and_stays() -> None:
    rule, large = Lockstep(100), LoopProgress(measured=1, planned=500, epoch=50, counts_epochs=True)
    small = large._replace(planned=0, epoch=5)
    assert rule.plan(small, {1: large, 2: LoopProgress()}, 0) is None
    assert rule.plan(small, {1: large}, 0) == SitePlan(Lengths(0, 50, True), 10, 0.1, 10)
    assert rule.plan(large, {1: small}, 0) == SitePlan(Lengths(0, 50, True), 1, 1, 10)
    running = small._replace(stride=1.0)
    assert rule.plan(large, {0: running, 2: LoopProgress()}, 0) == SitePlan(Lengths(0, 5, True), 1, 10, 1)


@pytest.mark.parametrize("planned", [0, 300])
def test_scripts_that_count_steps_make_all_of_them_and_are_weighted_by_size(planned: int) -> None:
    large = LoopProgress(measured=1, planned=planned, epoch=50)
    assert Lockstep(100).plan(large._replace(epoch=5), {1: large}, 0) == SitePlan(large.lengths, 1, 0.1, 1)


def test_averaged_models_make_one_step_in_each_round() -> None:
    sites = [LoopProgress(stride=stride, size=1 / stride) for stride in (1.0, 4.0, 25.0)]
    others = [{j: each for j, each in enumerate(sites) if each is not own} for own in sites]
    weights = [displacement_weight(own, rest, 100) for own, rest in zip(sites, others, strict=True)]
    assert weights == pytest.approx([3 / (1 + 1 / 4 + 1 / 25)] * 3)
    assert displacement_weight(sites[0], others[0], 2) == pytest.approx(2)
    assert sum(
        displacement_weight(own, rest, 100, 50) for own, rest in zip(sites, others, strict=True)
    ) == pytest.approx(3 * 1.5)
    assert displacement_weight(sites[2], {}, 100) == pytest.approx(1)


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
    rates = Rates(0)
    for step in range(3, 100):
        theirs = LoopProgress(steps=step + lead, rates=(other(step + lead),))
        highest = rates.highest(LoopProgress(steps=step, rates=(cosine(step),)), {1: theirs})
    assert highest == (theirs.rates if differs else ())


@pytest.mark.parametrize("stride", [1.0, 2.0])
@pytest.mark.parametrize("wrong", [10.0, 0.001])
def test_no_site_adopts_an_outvoted_rate_even_after_the_majority_has_shrunk(wrong: float, stride: float) -> None:
    faulty, healthy = Rates(0), Rates(1)
    for step in range(1, 40):
        common = LoopProgress(step, step, rates=(0.1,), base_rates=(0.1,), stride=stride, max_stride=stride)
        odd = common._replace(rates=(wrong,), base_rates=(wrong,), stride=1.0)
        third = {2: common} if step < 20 else {}
        assert healthy.highest(common, {0: odd, **third}) == ()
        used = faulty.highest(odd, {1: common, **third})
    assert (used, faulty.is_outvoted, healthy.dissent.anomaly) == ((0.1,), True, None)


@pytest.mark.parametrize("is_late", [True, False])
def test_a_site_that_learns_of_an_epoch_some_steps_late_has_no_other_schedule(is_late: bool) -> None:
    def at(step: int, end_of_epoch: int, gamma: float) -> LoopProgress:
        epoch = int(step >= end_of_epoch)
        return LoopProgress(steps=step, stride=1.0, rates=(gamma**epoch,), scheduled=packed_positions({7: epoch}))

    rates = Rates(0)
    for step in range(1, 60):
        rates.highest(at(step, 20, 0.5), {1: at(step, 35, 0.5) if is_late else at(step, 20, 0.8)})
    assert rates.have_diverged != is_late
