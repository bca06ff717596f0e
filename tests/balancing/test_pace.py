"""Tests the sentences about the speed of a training."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from grapevine.balancing.pace import SpeedupMeter
from grapevine.balancing.shards import ShardAssignment, ShardRange, assign_shards
from grapevine.scripts.loader.hooks.pace_report import PaceReporter
from grapevine.shared_batch.messages import Plan


@pytest.mark.parametrize(("num_missing", "percent"), [(0, None), (1, "1 samples (0.3%)"), (80, "80 samples (20.0%)")])
def test_samples_that_were_left_out_are_mentioned(num_missing: int, percent: str | None) -> None:
    pace = SpeedupMeter()
    for _ in range(11):
        pace.add(0.0, own=16.0, total=32.0, num_bytes=4)
    pace.num_missing = num_missing
    found = [sentence for sentence in pace.summary() if "were dropped" in sentence]
    assert [sentence.partition(" were")[0] for sentence in found] == ([percent] if percent else [])


def test_the_reason_for_a_small_gain_is_a_machine_that_has_left() -> None:
    pace = SpeedupMeter()
    pace.num_peers = 2
    for _ in range(11):
        pace.add(0.0, own=16.0, total=16.0, num_bytes=4)
    assert not [sentence for sentence in pace.summary() if "of the peers left" in sentence]
    pace.num_gone = 1
    assert [*pace.summary()][-1] == "the speedup is limited because 1 of the peers left"


def test_the_wait_for_the_mean_of_the_models_counts_in_all_local_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Four machines make ten steps of 0.1 s, and then exchange their models for a second."""
    now = 0.0
    monkeypatch.setattr("grapevine.balancing.pace.time", SimpleNamespace(monotonic=lambda: now))
    pace = SpeedupMeter()
    pace.use(ShardAssignment(ShardRange(0.0, 0.25), 0, 1.0, 4))
    for step in range(1, 31):
        now += 0.1
        pace.add(0.0, 16, 64)
        if step % 10 == 0:
            now += 1.0
            pace.add_wait(1.0, 10, 100_000_000)
    assert pace.gain == pytest.approx(2.0)
    assert "exchanging 100 MB" in pace.reason()


@pytest.mark.parametrize("machine", range(4))
def test_all_machines_show_the_same_gain_whatever_their_parts_are(machine: int) -> None:
    """The fastest machine needs 1 s for a sample, and 8 s for a batch. Together, they need 3 s, and the slowest one gets no sample."""
    speeds, pace = {0: 1.0, 1: 1.0, 2: 0.8, 3: 0.2}, SpeedupMeter()
    for plan, seconds in (
        (Plan(assign_shards(dict.fromkeys(speeds, 1.0)), 0), 10),
        (Plan(assign_shards(speeds, 8), 0, speeds=speeds), 3),
    ):
        pace.use(share := plan.share_of(machine))
        for _ in range(2 if seconds == 10 else 9):
            own = share.part.size * 8
            pace.add(seconds - own / speeds[machine], own, 8, computing=own / speeds[machine])
    assert pace.gain == pytest.approx(8 / 3)


def test_the_gain_stays_while_a_machine_comes_or_goes_and_ends_with_a_rest() -> None:
    pace = SpeedupMeter()
    pace.use(ShardAssignment(ShardRange(0.0, 0.25), 0, 1.0, 4))
    for _ in range(5):
        pace.add(0.0, 16, 64, computing=0.1)
    pace.use(ShardAssignment(ShardRange(0.0, 0.2), 0, 1.0, 5))
    assert pace.gain == pytest.approx(4.0)
    pace.use(Plan(assign_shards({1: 1.0}), 0, (0,)).share_of(0))
    assert pace.gain == 1.0


@pytest.mark.parametrize(("waiting", "reason"), [(0.0, "some peers are slower"), (0.05, "the steps are too short")])
def test_a_slow_machine_is_the_reason_only_if_it_explains_the_gain(waiting: float, reason: str) -> None:
    speeds, pace = {0: 1.0, 1: 1 / 3}, SpeedupMeter()
    pace.use(Plan(assign_shards(speeds, 8), 0, speeds=speeds).share_of(0))
    for _ in range(5):
        pace.add(waiting, 6, 8, computing=0.06)
    assert pace.reason().startswith(reason)


def test_the_summary_counts_whole_first_steps_evaluations_and_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Alone, 30 steps of 0.4 s and three evaluations of 1 s take 15 s. Together, ten steps are whole, and the other ones wait 2.4 s."""
    now = 0.0
    monkeypatch.setattr("grapevine.balancing.pace.time", SimpleNamespace(monotonic=lambda: now))
    pace = SpeedupMeter()
    pace.add(0.0, 64, 64)
    for step in range(1, 31):
        if step == 11:
            pace.use(ShardAssignment(ShardRange(0.0, 0.25), 0, 1.0, 4))
        own, waiting = (64, 0.0) if step <= 10 else (16, 2.02 if step == 15 else 0.02)
        now += 0.4 * own / 64 + waiting + (step % 10 == 0)
        pace.add(waiting, own, 64)
    assert pace.overall_speedup == pytest.approx(15 / 11.4)
    assert "4 peers: speedup 1.3 over the fastest single machine" in pace.summary()


@pytest.mark.parametrize(
    ("round_trip", "waiting", "num_bytes", "limit"),
    [(0.04, 0.16, 400_000, "latency"), (0.04, 2.0, 10**8, "gradients"), (0.0005, 0.16, 400_000, "short")],
)
def test_latency_is_named_if_it_explains_the_wait(
    round_trip: float, waiting: float, num_bytes: int, limit: str
) -> None:
    pace = SpeedupMeter()
    pace.use(ShardAssignment(ShardRange(0.0, 0.5), 0, 1.0, 2))
    pace.round_trip = round_trip
    for _ in range(5):
        pace.add(waiting, 16, 32, num_bytes, computing=0.1)
    assert pace.limit()[0] == limit


def test_steps_with_prefetched_whole_batches_say_nothing_about_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("grapevine.balancing.pace.time", SimpleNamespace(monotonic=lambda: now))
    pace = SpeedupMeter()
    pace.use(ShardAssignment(ShardRange(0.0, 0.5), 0, 1.0, 2))
    for is_replicated in [True] * 9 + [False] * 3:
        now += 4.0 if is_replicated else 2.0
        own = 8 if is_replicated else 4
        pace.add(0.0, own, 2 * own, is_replicated=is_replicated)
        assert not any("in a shard" in sentence for sentence in pace.news())
    assert pace.gain == pytest.approx(2.0)
    assert pace.overall_speedup == pytest.approx(44 / 38)


@pytest.mark.parametrize(
    ("whole", "computing", "waiting", "reason"),
    [
        (1.0, 0.7, 0.01, "a sample takes 1.4 times as long in a shard"),
        (1.0, 0.56, 0.12, "spends 18% of each step"),
        (None, 0.5, 0.5, "spends 50% of each step"),
    ],
)
def test_the_reason_is_the_larger_measured_loss(
    whole: float | None, computing: float, waiting: float, reason: str
) -> None:
    pace = SpeedupMeter()
    pace.whole_seconds.extend([whole] if whole else [])
    pace.use(ShardAssignment(ShardRange(0.0, 0.5), 0, 1.0, 2))
    for _ in range(5):
        pace.add(waiting, 16, 32, computing=computing)
    assert reason in pace.reason()


def test_steps_that_accumulate_more_batches_are_no_slowdown(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("grapevine.balancing.pace.time", SimpleNamespace(monotonic=lambda: now))
    pace = SpeedupMeter()
    for own, total in [(16, 16)] * 2 + [(32, 64)] * 5:
        if own < total:
            pace.use(ShardAssignment(ShardRange(0.0, 0.5), 0, 1.0, 2))
        now += own / 16
        pace.add(0.0, own, total, size=total)
    assert (pace.gain, pace.overall_speedup) == pytest.approx((2.0, 21 / 11))


def test_a_script_without_shards_has_no_speedup(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("grapevine.balancing.pace.time", SimpleNamespace(monotonic=lambda: now))
    pace = SpeedupMeter()
    pace.use(ShardAssignment(ShardRange(0.0, 0.5), 0, 1.0, 2))
    batches = Mock(problem="the loop reads no DataLoader", batch_size=0, num_whole=0)
    reporter = PaceReporter(Mock(num_others=1), batches, Mock(is_in_step=False, whole_loss=()), pace)
    for _ in range(10):
        now += 0.5
        reporter.record_step(0.1, 1, 2, 1000)
    assert pace.gain == pytest.approx(0.8)
    assert reporter.summary() == [
        "10 steps in 4.5 s; this peer computed 100% of the samples",
        "2 peers: speedup 0.8 over the fastest single machine",
        "the speedup is limited because the batches can't be sharded, so every peer computes full batches",
    ]
