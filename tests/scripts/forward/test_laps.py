"""The stopwatch for shared and whole calls."""

import pytest

from grapevine.scripts.forward.hooks.profile.call_timer import CallMode, CallTimer
from grapevine.scripts.forward.hooks.profile.signatures import CallStatistics


def run(call_timer: CallTimer, way: CallMode, *seconds: float, work: float = 1.0) -> float:
    for each in seconds:
        call_timer.add(way, work)
        call_timer.accounts.update(shards=each / 2, waiting=each / 2, trials=100.0)
        call_timer.end()
    return call_timer.paces[way]


def test_a_warm_up_and_trials_do_not_count() -> None:
    call_timer = CallTimer()
    assert not run(call_timer, "shared", 50, 2, 2)
    assert run(call_timer, "shared", 2) == 2
    assert run(call_timer, "whole", 50, 8, work=2) == 4


def test_four_slow_laps_change_nothing_and_five_do() -> None:
    call_timer = CallTimer()
    assert run(call_timer, "shared", *[1] * 10, *[5] * 4) == 1
    assert run(call_timer, "shared", 5) == 5


def test_a_retry_replaces_the_earlier_times_and_a_single_small_batch_does_not() -> None:
    call_timer = CallTimer()
    run(call_timer, "shared", *[5] * 10)
    run(call_timer, "whole", 3, 3)
    assert run(call_timer, "shared", 1, 1, 1, 1) == 1
    assert run(call_timer, "whole", 3, work=0.1) == 3
    assert (call_timer.count, call_timer.num_sharded) == (17, 14)


def test_shared_laps_count_although_whole_calls_interrupt_them() -> None:
    call_timer = CallTimer()
    for _ in range(2):
        run(call_timer, "shared", 5, 5, 5)
        run(call_timer, "whole", 1)
    assert call_timer.paces["shared"] == 5


def test_whole_calls_that_stay_slower_than_their_shards_count_as_measured() -> None:
    """For instance, a whole batch does not fit into the memory."""
    costs = CallStatistics()
    costs.add_call(8, 8)

    def run(way: CallMode, seconds: float) -> None:
        for _ in range(4):
            costs.add_replicated(8, seconds) if way == "whole" else costs.add_shard(4, seconds)
            costs.call_timer.add(way, 8)
            costs.call_timer.accounts["shards"] = seconds
            costs.call_timer.end()

    run("whole", 1.0)
    run("shared", 0.01)
    assert costs.seconds == pytest.approx(0.02)
    run("whole", 1.0)
    run("shared", 0.01)
    assert costs.seconds == pytest.approx(1.0)
