"""Tests which machines make the steps together, and how they send large vectors, with steps whose duration is a function."""

import itertools
import random
from collections.abc import Callable

import pytest

from grapevine.allreduce.contribution import Contribution
from grapevine.balancing.shards import assign_shards
from grapevine.shared_batch.leading.resting import FIRST_STEPS, EndedStep, IdlePeers
from grapevine.shared_batch.leading.team import Team
from grapevine.shared_batch.leading.wire_format import Wire
from grapevine.shared_batch.messages import Gradient, Join


@pytest.mark.parametrize("seed", range(30))
def test_no_other_division_of_a_batch_is_faster(seed: int) -> None:
    generator = random.Random(seed)
    speeds = {machine: generator.choice([1.0, 10 ** generator.uniform(-1.5, 1)]) for machine in (0, 2, 3, 7)}
    size = generator.randint(1, 12)
    samples = [range(size)[part.of(size)] for part in assign_shards(speeds, size).values()]
    assert [*itertools.chain(*samples)] == [*range(size)]

    def seconds(counts: tuple[int, ...]) -> float:
        return max(count / speed for count, speed in zip(counts, speeds.values(), strict=True))

    others = (counts for counts in itertools.product(range(size + 1), repeat=4) if sum(counts) == size)
    assert seconds((*map(len, samples),)) == pytest.approx(min(map(seconds, others)))


@pytest.mark.parametrize("seed", range(30))
def test_the_parts_cover_the_batch_and_none_is_too_small(seed: int) -> None:
    generator = random.Random(seed)
    speeds = {machine: 10 ** generator.uniform(-1.5, 1) for machine in range(6)}
    size, least = generator.randint(2, 24), generator.randint(1, 2)
    parts = assign_shards(speeds, size, least, generator.sample(range(6), 3))
    samples = [range(size)[part.of(size)] for part in parts.values()]
    assert [*itertools.chain(*samples)] == [*range(size)]
    assert min(filter(None, map(len, samples))) >= least


def train(duration: Callable[[int], float], seconds: float, num_all: int = 8) -> tuple[list[int], int]:
    """Make steps for so many seconds. duration: returns that of a step, by the number of machines. Return (the sizes of the teams, the
    number of steps)."""
    team, now, size, num_steps = Team(), 0.0, num_all, 0
    team.alone_seconds = dict.fromkeys(range(num_all), duration(1))
    sizes = [size]
    while now < seconds:
        step = duration(size)
        now, num_steps = now + step, num_steps + 1
        if (chosen := team.add(size, num_all, step, now)) is not None:
            size = chosen
            sizes.append(size)
    return sizes, num_steps


@pytest.mark.slow
@pytest.mark.parametrize("exchange", [0.001, 0.3, 10.0])
def test_in_the_long_run_the_steps_are_hardly_slower_than_with_all_machines_or_one(exchange: float) -> None:
    """The exchange of a large model can take much longer than a step of one machine alone."""

    def duration(size: int) -> float:
        return 0.3 / size + (exchange * size / 8 if size > 1 else 0.0)

    best = min(map(duration, (1, 8)))
    _, num_steps = train(duration, 2000.0)
    assert num_steps > 0.85 * 2000.0 / best


def test_a_team_that_is_much_too_slow_makes_only_a_few_steps() -> None:
    sizes, _ = train(lambda size: 10.0 * (size > 1) + 0.3, 200.0)
    assert sizes == [8, 1]


def test_an_exchange_that_takes_longer_than_several_steps_happens_only_once() -> None:
    team = Team()
    team.alone_seconds = {0: 0.9, 1: 1.0}
    assert team.add(4, 4, 15.5, 15.5, exchanging=15.0) == 1
    assert not team.is_hopeless(1.7)
    team.alone_seconds.clear()
    assert not team.is_hopeless(15.0), "one machine alone may be even slower"


@pytest.mark.parametrize(
    ("seconds", "step_seconds", "name", "expected"), [(12, 13, "int8", 3), (12, 600, "fp32", 12), (1, 1.1, "fp32", 1)]
)
def test_one_long_exchange_is_enough_to_choose_the_format(
    seconds: float, step_seconds: float, name: str, expected: float
) -> None:
    wire = Wire()
    assert wire.add(25_000_000, seconds, step_seconds) == expected
    assert wire.format(25_000_000) == name


def test_on_slow_links_vectors_are_rounded_if_this_saves_time() -> None:
    for sending in ({"fp32": 8.0, "int8": 2.0}, {"fp32": 2.0, "int8": 8.0}, {"fp32": 0.1, "int8": 0.01}):
        wire = Wire()
        for _ in range(10):
            wire.add(25_000_000, sending[wire.format(25_000_000)], 10.0)
        assert wire.format(25_000_000) == ("int8" if sending["int8"] == 2.0 else "fp32")


def test_a_team_that_is_clearly_slower_than_one_machine_ends_after_a_few_short_steps() -> None:
    team = Team()
    team.alone_seconds = {0: 0.002}
    assert [team.add(2, 2, 0.003, 0.003 * step) for step in range(8)] == [None] * 7 + [1]


def test_an_evaluation_during_the_comparison_does_not_make_the_rest_longer() -> None:
    team, now, size, sizes = Team(), 0.0, 2, []
    team.alone_seconds = {0: 0.1}
    while now < 100:
        step = 30.0 if not now else 0.1 * size
        now += step
        if (chosen := team.add(size, 2, step, now)) is not None:
            sizes.append(size := chosen)
    assert sizes[:2] == [1, 2]


@pytest.mark.parametrize(("together", "sizes"), [(0.0095, [2, 1]), (0.008, [2])])
def test_two_machines_continue_together_only_if_they_are_clearly_faster(together: float, sizes: list[int]) -> None:
    assert train(lambda size: together if size > 1 else 0.01, 10.0, num_all=2)[0] == sizes


def test_the_machines_return_at_once_if_a_step_alone_takes_longer_than_calculated() -> None:
    team = Team()
    team.alone_seconds = {0: 0.002}
    assert [team.add(2, 2, 0.003, 0.0) for _ in range(8)][-1] == 1
    assert [team.add(1, 2, 0.005, 0.1) for _ in range(9)][-1] == 2
    assert {team.add(2, 2, 0.003, 0.2) for _ in range(1000)} == {None}


@pytest.mark.parametrize(("sum_seconds", "sizes"), [(0.2, {None}), (0.9, {None, 1})])
def test_without_a_step_alone_the_speed_of_the_shards_decides(sum_seconds: float, sizes: set[int | None]) -> None:
    team = Team()
    team.at_most = 4 * 0.25
    assert {team.add(4, 4, 0.25 + sum_seconds, 0.0) for _ in range(30)} == sizes


@pytest.mark.parametrize(("shard_seconds", "rests"), [(1.1, False), (2.0, True)])
def test_steps_with_prefetched_whole_batches_make_no_machine_rest(shard_seconds: float, rests: bool) -> None:
    """A loader with four workers has requested eight batches when the second machine joins."""
    resting, now = IdlePeers(0, {0, 1}, lambda *_: None, can_rest=True, short_seconds=0.0), 0.0
    for slot in (0, 1):
        resting.admit(slot)
    found: list[int] = []
    for number in range(30):
        samples, seconds = (8.0, 2.0) if number < 8 else (4.0, shard_seconds)
        resting._team.alone_seconds[0], now = 2.0, now + seconds
        gradient = Gradient(number, Contribution("0", samples, 1, True, ""), seconds, samples, 8, 1, None)
        step = EndedStep(number, {0: gradient, 1: gradient}, dict.fromkeys((0, 1), samples / seconds), seconds, 1, 0.0)
        found += resting.after_step(step._replace(number=number + FIRST_STEPS), now, may_change=True)
    assert bool(found) == rests


@pytest.mark.parametrize(("shard_seconds", "rests"), [(0.6, False), (1.0, True)])
def test_steps_that_accumulate_more_batches_make_no_machine_rest(shard_seconds: float, rests: bool) -> None:
    """A whole batch takes a second. The steps grow from one batch to four."""
    resting, now = IdlePeers(0, {0, 1}, lambda *_: None, can_rest=True, short_seconds=0.0), 0.0
    for slot in (0, 1):
        resting.join(slot, Join(None, whole_seconds=1.0))
        resting.admit(slot)
    found: list[int] = []
    for number in range(30):
        num_batches = min(1 + number // 4, 4)
        samples, seconds = 8.0 * num_batches, shard_seconds * num_batches
        gradient = Gradient(number, Contribution("0", samples, 1, True, ""), seconds, samples, 0, 1, None)
        step = EndedStep(number, {0: gradient, 1: gradient}, dict.fromkeys((0, 1), samples / seconds), seconds, 1, 0.0)
        found += resting.after_step(step, now := now + seconds, may_change=True)
    assert bool(found) == rests
