"""The plan for cases whose best team is known."""

from collections.abc import Iterable, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.scripts.forward.protocol.messages import CallCost, Obstacle, PeerStatus, ShardingPlan
from grapevine.scripts.forward.protocol.planning import NetworkEstimate, PlanHistory, make_plan, shard_sizes_for

#: Both passes take 0.3 s on a machine with the rate 1.
COST = CallCost(120, 1, 1.0, 0.3, 0.0, 2.0, 1e3, 1e6)
FAST, SLOW = NetworkEstimate({}, 1e9, 1e9), NetworkEstimate({}, 1e6, 1e6)


def plan(
    rates: Sequence[float],
    cost: CallCost = COST,
    network: NetworkEstimate = FAST,
    before: ShardingPlan | None = None,
    ready: Sequence[int] | None = None,
) -> ShardingPlan:
    statuses = {
        slot: PeerStatus(costs={1: cost._replace(rate=rate, replicated_seconds=cost.replicated_seconds / rate)})
        for slot, rate in enumerate(rates)
    }
    return make_plan(
        statuses, [*statuses] if ready is None else ready, network, before or ShardingPlan(), PlanHistory()
    )


def test_equal_machines_get_equal_shards() -> None:
    assert shard_sizes_for(plan([1.0] * 4).throughputs[1], 120, 1) == {0: 30, 1: 30, 2: 30, 3: 30}


def test_a_machine_that_is_ten_times_slower_gets_a_tenth() -> None:
    assert shard_sizes_for(plan([1.0, 1.0, 1.0, 0.1], COST._replace(rows=124)).throughputs[1], 124, 1) == {
        0: 40,
        1: 40,
        2: 40,
        3: 4,
    }


def test_a_slow_machine_gets_nothing_if_the_smallest_shard_would_delay_the_others() -> None:
    assert plan([1.0, 1.0, 1.0, 0.1], COST._replace(min_rows=16)).throughputs[1].keys() == {0, 1, 2}


@pytest.mark.parametrize(
    ("rates", "cost", "network", "obstacle"),
    [
        ([1.0, 1.0], COST, SLOW, "gradients"),
        ([1.0, 1.0], COST._replace(result_bytes=1e7), SLOW, "results"),
        ([1.0, 1.0], COST._replace(replicated_seconds=0.0015, gradient_bytes=0.0), FAST, "short"),
        ([1.0, 1.0], COST, FAST._replace(delay={1: 0.1}), "short"),
        ([1.0, 1.0], COST._replace(min_rows=64), FAST, "rows"),
        ([1.0, 1.0], COST._replace(sharded_seconds=0.31, obstacle="waiting"), FAST, "waiting"),
        ([1.0, 0.05], COST, FAST, "slower"),
    ],
)
def test_a_call_that_does_not_pay_is_whole(
    rates: list[float], cost: CallCost, network: NetworkEstimate, obstacle: Obstacle
) -> None:
    assert plan(rates, cost, network) == ShardingPlan({}, {1: obstacle}, False)


def test_a_machine_that_is_behind_gets_no_rows_but_counts_as_worth_waiting_for() -> None:
    assert plan([1.0, 1.0], ready=[0]) == ShardingPlan({}, {}, True)


def test_small_changes_of_the_speeds_leave_the_plan() -> None:
    before = plan([1.0, 1.0])
    assert plan([1.0, 1.02], before=before) == before
    assert plan([1.0, 3.0], before=before) != before


@pytest.mark.slow
@given(st.dictionaries(st.integers(0, 9), st.floats(0.01, 100), min_size=1), st.integers(1, 300), st.integers(1, 20))
def test_the_shards_have_all_rows_and_none_is_too_small(speeds: dict[int, float], rows: int, min_rows: int) -> None:
    shard_sizes = shard_sizes_for(speeds, rows, min_rows)
    assert sum(shard_sizes.values()) == rows
    assert min(shard_sizes.values()) >= min(rows, min_rows)


def test_a_shard_grows_to_the_minimum_if_that_is_faster_than_one_machine_less() -> None:
    assert shard_sizes_for(plan([1.0, 0.85], COST._replace(rows=32, min_rows=16)).throughputs[1], 32, 16) == {
        0: 16,
        1: 16,
    }


@pytest.mark.slow
@given(st.lists(st.floats(0.1, 10), min_size=3, max_size=3), st.integers(0, 20), st.integers(1, 12))
def test_no_allowed_division_is_faster(speeds: list[float], half: int, min_rows: int) -> None:
    def seconds(counts: Iterable[tuple[int, int]]) -> float:
        return max(count / speeds[machine] for machine, count in counts)

    rows = 2 * half + 13  # odd, so that the shards are not rounded
    every = ((a, b, rows - a - b) for a in range(rows + 1) for b in range(rows + 1 - a))
    best = min(seconds(enumerate(each)) for each in every if not any(0 < count < min_rows for count in each))
    assert seconds(shard_sizes_for(dict(enumerate(speeds)), rows, min_rows).items()) == pytest.approx(best)
