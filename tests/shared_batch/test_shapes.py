"""Tests that the parts of a batch have few different sizes, for shared batches and for shared calls."""

import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from statistics import median

import pytest

from grapevine.balancing.shards import ROUNDING_COST, ShardBalancer, ShardRange, _useful_counts, assign_shards
from grapevine.scripts.forward.protocol.messages import CallCost, PeerStatus, ShardingPlan
from grapevine.scripts.forward.protocol.planning import NetworkEstimate, PlanHistory, make_plan, shard_sizes_for
from grapevine.shared_batch.leading.speeds import IMBALANCE, STEPS_OF_SPEED, imbalance

Sizes = tuple[int, ...]
#: Returns the sizes of the next step from the measured speeds.
Planner = Callable[[dict[int, float]], Sizes]


def sizes_of(parts: Mapping[int, ShardRange], batch: int) -> Sizes:
    return tuple(len(range(batch)[part.of(batch)]) for part in parts.values())


def of_batches(batch: int) -> Planner:
    divisions = ShardBalancer[Mapping[int, ShardRange]](IMBALANCE)
    parts: Mapping[int, ShardRange] = {}

    def plan(speeds: dict[int, float]) -> Sizes:
        nonlocal parts
        best = assign_shards(speeds, batch)
        parts = divisions.choose(parts, best, lambda each: imbalance(each, best, speeds, batch))
        return sizes_of(parts, batch)

    return plan


def of_calls(batch: int) -> Planner:
    before = ShardingPlan()
    history = PlanHistory()

    def plan(speeds: dict[int, float]) -> Sizes:
        nonlocal before
        costs = {slot: CallCost(batch, 1, rate, batch / rate) for slot, rate in speeds.items()}
        statuses = {slot: PeerStatus(costs={1: cost}) for slot, cost in costs.items()}
        before = make_plan(statuses, statuses, NetworkEstimate({}, 1e9, 1e9), before, history)
        return tuple(shard_sizes_for(before.throughputs[1], batch, 1).values())

    return plan


def train(plan: Planner, slowness: Sequence[Sequence[float]], seed: int, fixed: float = 0.0) -> list[Sizes]:
    """Return the sizes in each step. slowness: the seconds for a sample, by step and machine. fixed: further seconds in each step.

    The times vary by 5 %, and a new size takes ten times as long."""
    generator, seen, found = random.Random(seed), set[tuple[int, int]](), []
    rates = [deque[float](maxlen=STEPS_OF_SPEED) for _ in slowness[0]]
    for of_step in slowness:
        found.append(plan({machine: median(own) if own else 1.0 for machine, own in enumerate(rates)}))
        for machine, size in enumerate(found[-1]):
            seconds = (fixed + size * of_step[machine]) * generator.gauss(1, 0.05)
            rates[machine].append(size / (seconds if (machine, size) in seen else 10 * seconds))
            seen.add((machine, size))
    return found


def num_changes(steps: Sequence[Sizes]) -> int:
    return sum(before != after for before, after in pairwise(steps))


@pytest.mark.parametrize(
    ("speeds", "batch", "sizes"),
    [
        ([1.0, 1.05], 64, (32, 32)),
        ([1.0, 1.45], 256, (104, 152)),
        ([1.0, 2.9], 1024, (256, 768)),
        ([1.0, 1.0, 1.0], 32, (11, 11, 10)),
        ([1.0, 1.05], 100, (49, 51)),
        ([1.0, 0.02], 128, (126, 2)),
    ],
)
def test_parts_are_multiples_of_8_if_that_costs_little(speeds: list[float], batch: int, sizes: Sizes) -> None:
    assert sizes_of(assign_shards(dict(enumerate(speeds)), batch), batch) == sizes


@pytest.mark.parametrize("seed", range(20))
def test_round_parts_are_almost_as_fast_as_exact_ones_and_not_too_small(seed: int) -> None:
    generator = random.Random(seed)
    speeds = {machine: 10 ** generator.uniform(-0.7, 0) for machine in range(generator.randint(2, 4))}
    batch, least = 8 * generator.randint(4, 64), generator.choice([1, 2, 16])
    sizes, exact = sizes_of(assign_shards(speeds, batch, least), batch), _useful_counts(speeds, batch, least)
    assert sum(sizes) == batch
    assert min(filter(None, sizes)) >= least
    shortest = max(count / speeds[machine] for machine, count in exact.items())
    assert max(size / speeds[machine] for machine, size in enumerate(sizes)) <= (1 + ROUNDING_COST) * shortest


PLANNERS = pytest.mark.parametrize("planner", [of_batches, of_calls])
SEEDS = pytest.mark.parametrize("seed", range(5))


@pytest.mark.slow
@PLANNERS
@SEEDS
def test_equal_machines_keep_their_parts_despite_noise(planner: Callable[[int], Planner], seed: int) -> None:
    assert len({*train(planner(256), [[0.01] * 4] * 200, seed)[10:]}) == 1


@pytest.mark.slow
@PLANNERS
@SEEDS
def test_parts_return_to_earlier_sizes_when_a_machine_is_slow_from_time_to_time(
    planner: Callable[[int], Planner], seed: int
) -> None:
    steps = train(planner(256), ([[0.01, 0.01]] * 40 + [[0.01, 0.02]] * 40) * 5, seed)
    assert all(sizes[0] >= 160 for sizes in steps[79::80])
    assert all(abs(sizes[0] - 128) <= 8 for sizes in steps[39::80])
    assert len({*steps[10:]}) <= 4


@pytest.mark.slow
@PLANNERS
@SEEDS
def test_parts_with_a_fixed_cost_settle_after_few_sizes(planner: Callable[[int], Planner], seed: int) -> None:
    steps = train(planner(32), [[0.004, 0.006]] * 200, seed, fixed=0.03)
    assert max(0.004 * steps[-1][0], 0.006 * steps[-1][1]) + 0.03 <= 1.06 * 0.108  # the time of 19 and 13 samples
    assert len({*steps}) <= 3
    assert num_changes(steps) <= 4
