"""Tests the parts that scripts with gossip take, each by its own calculation."""

from __future__ import annotations

import random

import pytest

from grapevine.balancing.shards import WHOLE, Part
from grapevine.members.loop_progress import LoopProgress
from grapevine.protocols.gossip.scripts.pacing import Pacing

BATCH = 64


def settle(costs: list[tuple[float, float]], *, has_own_data: bool) -> list[Part]:
    """Return the parts after many steps. costs: for each machine, the seconds of a step without samples, and those for a whole batch."""
    machines = [Pacing(peer, 1, has_own_data=has_own_data) for peer in range(len(costs))]
    parts = [WHOLE] * len(costs)
    for step in range(200):
        for machine, part, (fixed, whole) in zip(machines, parts, costs, strict=True):
            machine.measure(round(part.size * BATCH) / BATCH, fixed + whole * part.size)
            machine.update_speed(step, {})
        loops = {peer: LoopProgress(speed=machine.speed) for peer, machine in enumerate(machines)}
        others = [{j: each for j, each in loops.items() if j != peer} for peer in loops]
        parts = [each.part(each.speeds(seen), step, BATCH, 1) for each, seen in zip(machines, others, strict=True)]
    return parts


@pytest.mark.parametrize("seed", range(5))
def test_the_parts_cover_the_batch_and_take_equally_long(seed: int) -> None:
    chance = random.Random(seed)
    costs = [(0.0, chance.uniform(1, 4)) for _ in range(chance.randint(2, 5))]
    parts = settle(costs, has_own_data=False)
    assert [row for part in parts for row in range(BATCH)[part.of(BATCH)]] == [*range(BATCH)]
    longest = max(part.size * whole for part, (_, whole) in zip(parts, costs, strict=True))
    assert longest < 1.15 / sum(1 / whole for _, whole in costs)


def test_each_machine_has_a_row_even_if_there_are_more_machines_than_rows() -> None:
    speeds = dict.fromkeys(range(9), 1.0)
    for peer in speeds:
        assert len(range(4)[Pacing(peer, 1, has_own_data=False).part(speeds, 0, 4, 2).of(4)]) >= 2


def test_only_a_clearly_slower_site_leaves_out_its_own_samples() -> None:
    sizes = [round(part.size * BATCH) for part in settle([(0, 1), (0, 1.1), (0, 8)], has_own_data=True)]
    assert sizes == [64, 64, 8]


def test_a_site_whose_smaller_batches_are_no_faster_keeps_a_third_of_them() -> None:
    assert settle([(1, 0), (1.3, 0)], has_own_data=True)[1].size > 1 / 3


def test_machines_whose_parts_are_no_faster_than_whole_batches_keep_similar_parts() -> None:
    assert min(part.size for part in settle([(1, 0), (1.1, 0), (1.2, 0)], has_own_data=False)) > 0.25


def test_a_slow_site_reaches_all_rows_of_its_batches() -> None:
    pacing = Pacing(1, 1, has_own_data=True)
    pacing.speed = 0.125
    parts = [pacing.part({0: 1.0, 1: 0.125}, step, BATCH, 1) for step in range(100)]
    assert {row for part in parts for row in range(BATCH)[part.of(BATCH)]} == {*range(BATCH)}


@pytest.mark.parametrize(("steps_of_other", "speed"), [(10, 10.0), (27, 10 / 1.5), (1000, 5.0)])
def test_a_machine_that_was_behind_in_the_same_round_asks_for_less(steps_of_other: int, speed: float) -> None:
    pacing = Pacing(0, 1, has_own_data=False)
    pacing.measure(1.0, 0.1)
    pacing.reach(7, 10)
    pacing.update_speed(50, {1: LoopProgress(round=7, steps=steps_of_other)})
    assert pacing.speed == pytest.approx(speed)
