"""The stopwatch for shared and whole calls."""

from __future__ import annotations

import pytest

from grapevine.script.shared_calls.profile.kinds import Costs
from grapevine.script.shared_calls.profile.laps import Laps, Way


def run(laps: Laps, way: Way, *seconds: float, work: float = 1.0) -> float:
    for each in seconds:
        laps.add(way, work)
        laps.accounts.update(shards=each / 2, waiting=each / 2, trials=100.0)
        laps.end()
    return laps.paces[way]


def test_a_warm_up_and_trials_do_not_count() -> None:
    laps = Laps()
    assert not run(laps, "shared", 50, 2, 2)
    assert run(laps, "shared", 2) == 2
    assert run(laps, "whole", 50, 8, work=2) == 4


def test_four_slow_laps_change_nothing_and_five_do() -> None:
    laps = Laps()
    assert run(laps, "shared", *[1] * 10, *[5] * 4) == 1
    assert run(laps, "shared", 5) == 5


def test_a_retry_replaces_the_earlier_times_and_a_single_small_batch_does_not() -> None:
    laps = Laps()
    run(laps, "shared", *[5] * 10)
    run(laps, "whole", 3, 3)
    assert run(laps, "shared", 1, 1, 1, 1) == 1
    assert run(laps, "whole", 3, work=0.1) == 3
    assert (laps.count, laps.num_shared) == (17, 14)


def test_shared_laps_count_although_whole_calls_interrupt_them() -> None:
    laps = Laps()
    for _ in range(2):
        run(laps, "shared", 5, 5, 5)
        run(laps, "whole", 1)
    assert laps.paces["shared"] == 5


def test_whole_calls_that_stay_slower_than_their_shards_count_as_measured() -> None:
    """For instance, a whole batch does not fit into the memory."""
    costs = Costs()
    costs.add_call(8, 8)

    def run(way: Way, seconds: float) -> None:
        for _ in range(4):
            costs.add_whole(8, seconds) if way == "whole" else costs.add_shard(4, seconds)
            costs.laps.add(way, 8)
            costs.laps.accounts["shards"] = seconds
            costs.laps.end()

    run("whole", 1.0)
    run("shared", 0.01)
    assert costs.seconds == pytest.approx(0.02)
    run("whole", 1.0)
    run("shared", 0.01)
    assert costs.seconds == pytest.approx(1.0)
