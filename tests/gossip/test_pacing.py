"""Tests the parts that scripts with gossip take, each by its own calculation."""

import random

import pytest

from grapevine.balancing.shards import WHOLE, ShardRange
from grapevine.members.loop_progress import LoopProgress
from grapevine.sites.protocol.pacing import Pacing

BATCH = 64


def settle(costs: list[tuple[float, float]]) -> list[ShardRange]:
    """Return the parts after many steps. costs: for each machine, the seconds of a step without samples, and those for a whole batch."""
    machines = [Pacing(peer, 1) for peer in range(len(costs))]
    parts = [WHOLE] * len(costs)
    for step in range(200):
        for machine, part, (fixed, whole) in zip(machines, parts, costs, strict=True):
            machine.measure(round(part.size * BATCH) / BATCH, fixed + whole * part.size)
            machine.update_speed(step, {})
        loops = {peer: LoopProgress(speed=machine.speed) for peer, machine in enumerate(machines)}
        others = [{j: each for j, each in loops.items() if j != peer} for peer in loops]
        parts = [each.part(each.speeds(seen), BATCH, 1) for each, seen in zip(machines, others, strict=True)]
    return parts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_the_parts_cover_the_batch_and_take_equally_long(seed: int) -> None:
    chance = random.Random(seed)
    costs = [(0.0, chance.uniform(1, 4)) for _ in range(chance.randint(2, 5))]
    parts = settle(costs)
    assert [row for part in parts for row in range(BATCH)[part.of(BATCH)]] == [*range(BATCH)]
    longest = max(part.size * whole for part, (_, whole) in zip(parts, costs, strict=True))
    assert longest < 1.15 / sum(1 / whole for _, whole in costs)


def test_each_machine_has_a_row_even_if_there_are_more_machines_than_rows() -> None:
    speeds = dict.fromkeys(range(9), 1.0)
    for peer in speeds:
        assert len(range(4)[Pacing(peer, 1).part(speeds, 4, 2).of(4)]) >= 2


def test_machines_whose_parts_are_no_faster_than_whole_batches_keep_similar_parts() -> None:
    assert min(part.size for part in settle([(1, 0), (1.1, 0), (1.2, 0)])) > 0.25


@pytest.mark.parametrize(("steps_of_other", "speed"), [(10, 10.0), (27, 10 / 1.5), (1000, 5.0)])
def test_a_machine_that_was_behind_in_the_same_round_asks_for_less(steps_of_other: int, speed: float) -> None:
    pacing = Pacing(0, 1)
    pacing.measure(1.0, 0.1)
    pacing.reach(7, 10)
    pacing.update_speed(50, {1: LoopProgress(round=7, steps=steps_of_other)})
    assert pacing.speed == pytest.approx(speed)
