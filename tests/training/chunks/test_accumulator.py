"""Tests the accumulator, which adds up the gradients of the chunks in a round.

When a round ends, a peer may still be computing a chunk. Depending on `--in-flight`, this chunk counts in the next round, is dropped, or is
finished first. No sample may be lost or counted twice.
"""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine.training.chunks.accumulator import Accumulator, InFlight, Samples, Verdict
from grapevine.training.chunks.chunk import Chunk
from grapevine.training.vector_pool import IDLE_ROUNDS, VectorPool


def _chunk(value: float = 1.0, samples: int = 2, *, finite: bool = True) -> Chunk:
    return Chunk(torch.full((3,), value), samples, value * samples, finite)


def _run(accumulator: Accumulator, value: float = 1.0, samples: int = 2, *, finite: bool = True) -> Verdict:
    accumulator.start_chunk(samples)
    return accumulator.finish(_chunk(value, samples, finite=finite))


def test_a_round_sums_its_chunks_until_it_has_its_quota() -> None:
    accumulator = Accumulator(3, quota_chunks=2, in_flight=InFlight.CARRY)
    accumulator.open(0)
    assert _run(accumulator, 1.0, 2) is Verdict.COUNTED
    assert not accumulator.quota_done
    _run(accumulator, 4.0, 3)
    assert accumulator.quota_done
    done = accumulator.close(0, "quota")
    assert done.grad_sum.tolist() == [5, 5, 5]
    assert (done.num_samples, done.num_chunks, done.loss_sum) == (5, 2, 14.0)
    assert (done.staleness, done.close_reason) == ((0, 0), "quota")
    assert not accumulator.quota_done


def test_a_single_buffer_keeps_the_sum_until_the_next_round_opens() -> None:
    accumulator = Accumulator(3, 2, InFlight.CARRY, single_buffer=True)
    accumulator.open(0)
    _run(accumulator, 1.0)
    accumulator.start_chunk(2)
    first = accumulator.close(0, "first").grad_sum
    accumulator.finish(_chunk(5.0))
    assert first.tolist() == [1, 1, 1]
    accumulator.open(1)
    _run(accumulator, 2.0)
    second = accumulator.close(1, "quota").grad_sum
    assert second.tolist() == [7, 7, 7]
    accumulator.open(2)
    _run(accumulator, 2.0)
    assert accumulator.close(2, "quota").grad_sum is second


def test_a_vector_that_only_a_straggler_needed_is_freed() -> None:
    pool = VectorPool(3, torch.device("cpu"))
    for vector in [pool.take(), pool.take()]:
        pool.give_back(vector)
    for _ in range(4 * IDLE_ROUNDS):
        pool.give_back(pool.take())
        pool.end_round()
    assert pool.num_freed == 1


def test_a_carried_chunk_counts_in_the_next_round_and_in_its_quota() -> None:
    accumulator = Accumulator(3, 2, InFlight.CARRY)
    accumulator.open(0)
    accumulator.start_chunk(2)
    assert accumulator.close(0, "first").num_samples == 0
    assert accumulator.in_flight
    assert not accumulator.is_outdated
    accumulator.open(1)
    assert accumulator.staleness == 1
    assert accumulator.finish(_chunk(5.0)) is Verdict.COUNTED
    _run(accumulator, 1.0)
    assert accumulator.quota_done
    done = accumulator.close(1, "quota")
    assert done.staleness == (1, 0)
    assert done.grad_sum.tolist() == [6, 6, 6]


def test_staleness_is_the_number_of_rounds_until_a_chunk_is_applied() -> None:
    accumulator = Accumulator(3, 2, InFlight.CARRY)
    accumulator.open(0)
    accumulator.start_chunk(2)
    accumulator.close(0, "first")
    assert accumulator.staleness == 1
    accumulator.finish(_chunk())
    accumulator.open(7)  # the peer has skipped rounds
    accumulator.start_chunk(2)
    assert accumulator.close(7, "first").staleness == (7,)
    accumulator.open(8)
    assert accumulator.close(8, "first").num_chunks == 0
    accumulator.open(9)
    accumulator.finish(_chunk())
    assert accumulator.close(9, "first").staleness == (2,)


def test_redo_drops_the_chunk_of_a_closed_round() -> None:
    accumulator = Accumulator(3, 3, InFlight.REDO)
    accumulator.open(0)
    _run(accumulator, 2.0)
    accumulator.start_chunk(2)
    assert not accumulator.is_outdated
    accumulator.close(0, "first")
    assert accumulator.is_outdated
    accumulator.open(1)
    assert accumulator.finish(_chunk(9.0)) is Verdict.REDO
    _run(accumulator, 1.0)
    done = accumulator.close(1, "first")
    assert done.grad_sum.tolist() == [1, 1, 1]
    assert done.staleness == (0,)
    assert accumulator.samples == Samples(started=6, applied=4, redone=2)


def test_redo_carries_the_chunks_of_a_peer_that_finishes_none_within_a_round() -> None:
    accumulator = Accumulator(3, 2, InFlight.REDO)
    accumulator.open(0)
    accumulator.start_chunk(2)
    for round in (1, 2, 3):
        accumulator.close(round - 1, "first")
        assert not accumulator.is_outdated
        accumulator.open(round)
        if round > 1:  # a chunk takes longer than a round, so only the carried one finishes
            assert accumulator.finish(_chunk()) is Verdict.COUNTED
            accumulator.start_chunk(2)
    assert accumulator.close(3, "first").staleness == (1,)
    assert accumulator.samples == Samples(started=6, applied=4)


def test_redo_with_never_stale_drops_every_outdated_chunk() -> None:
    accumulator = Accumulator(3, 2, InFlight.REDO, never_stale=True)
    accumulator.open(0)
    accumulator.start_chunk(2)
    accumulator.close(0, "first")
    assert accumulator.is_outdated


def test_drain_refuses_to_close_a_round_with_a_chunk_in_flight() -> None:
    accumulator = Accumulator(3, 2, InFlight.DRAIN)
    accumulator.open(0)
    accumulator.start_chunk(2)
    with pytest.raises(RuntimeError, match="in flight"):
        accumulator.close(0, "first")
    accumulator.finish(_chunk())
    assert accumulator.close(0, "first").num_samples == 2


def test_chunks_that_are_not_finite_are_dropped_and_counted() -> None:
    accumulator = Accumulator(3, 2, InFlight.CARRY)
    accumulator.open(0)
    for row in (1, 2):
        assert _run(accumulator, float("nan"), finite=False) is Verdict.NONFINITE
        assert accumulator.nonfinite_in_a_row == row
    _run(accumulator, 1.0)
    assert accumulator.nonfinite_in_a_row == 0
    done = accumulator.close(0, "first")
    assert done.grad_sum.tolist() == [1, 1, 1]
    assert accumulator.samples == Samples(started=6, applied=2, nonfinite=4)


def test_the_returned_gradient_sum_does_not_change_until_the_next_close() -> None:
    accumulator = Accumulator(3, 2, InFlight.CARRY)
    accumulator.open(0)
    _run(accumulator, 3.0)
    first = accumulator.close(0, "first")
    accumulator.open(1)
    _run(accumulator, 4.0)
    assert first.grad_sum.tolist() == [3, 3, 3]
    assert accumulator.close(1, "first").grad_sum.tolist() == [4, 4, 4]
    accumulator.open(2)
    assert accumulator.close(2, "first").grad_sum.tolist() == [0, 0, 0]


def test_calls_in_the_wrong_order_raise_an_error() -> None:
    accumulator = Accumulator(3, 2, InFlight.CARRY)
    with pytest.raises(RuntimeError, match="start only in an open round"):
        accumulator.start_chunk(1)
    with pytest.raises(RuntimeError, match="not started"):
        accumulator.finish(_chunk())
    accumulator.open(3)
    for broken in (lambda: accumulator.open(4), lambda: accumulator.close(2, "late")):
        with pytest.raises(RuntimeError, match="cannot"):
            broken()
    accumulator.close(3, "first")
    with pytest.raises(RuntimeError, match="cannot open"):
        accumulator.open(2)
    with pytest.raises(ValueError, match="at least 1 chunk"):
        Accumulator(3, 0, InFlight.CARRY)


def _balance(accumulator: Accumulator) -> int:
    samples = accumulator.samples
    ended = samples.applied + samples.redone + samples.nonfinite + samples.abandoned
    return ended + accumulator.pending_samples + accumulator.in_flight_samples


class _RandomHost:
    """Calls the methods of an accumulator in any valid order. The gradient of every sample is 1 in all three elements, so each sum is
    known."""

    def __init__(self, mode: InFlight) -> None:
        self.accumulator = Accumulator(3, 3, mode)
        self.round = -1
        self.applied = 0.0
        self.read = 0

    def play(self, event: str, size: int) -> None:
        accumulator = self.accumulator
        if event == "open" and not accumulator.is_open:
            self.round += size
            accumulator.open(self.round)
        elif event == "start" and accumulator.is_open and not accumulator.in_flight:
            accumulator.start_chunk(size)
            self.read = self.round
        elif event in ("finish", "nonfinite") and accumulator.in_flight:
            self._finish(finite=event == "finish")
        elif event == "close" and accumulator.is_open:
            if accumulator.mode is InFlight.DRAIN and accumulator.in_flight:
                self._finish(finite=True)
            done = accumulator.close(self.round, "random")
            self.applied += done.num_samples
            assert done.grad_sum.tolist() == [float(done.num_samples)] * 3
            assert done.num_chunks == len(done.staleness)
            if accumulator.mode is InFlight.DRAIN:
                assert set(done.staleness) <= {0}
            assert all(s >= 0 for s in done.staleness)

    def _finish(self, *, finite: bool) -> None:
        size, is_outdated = self.accumulator.in_flight_samples, self.accumulator.is_outdated
        gradient = torch.full((3,), float(size) if finite else float("nan"))
        verdict = self.accumulator.finish(Chunk(gradient, size, float(size), finite))
        expected = Verdict.COUNTED if finite else Verdict.NONFINITE
        assert verdict is (Verdict.REDO if is_outdated else expected)


EVENTS = st.lists(st.tuples(st.sampled_from(["open", "start", "finish", "nonfinite", "close"]), st.integers(1, 5)))


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.sampled_from(InFlight), EVENTS)
def test_all_samples_are_accounted_for_in_any_order_of_events(mode: InFlight, events: list[tuple[str, int]]) -> None:
    host = _RandomHost(mode)
    for event, size in events:
        host.play(event, size)
        assert _balance(host.accumulator) == host.accumulator.samples.started
    host.accumulator.abandon()
    samples = host.accumulator.samples
    assert host.accumulator.pending_samples == host.accumulator.in_flight_samples == 0
    assert samples.started == samples.applied + samples.redone + samples.nonfinite + samples.abandoned
    assert samples.applied == host.applied
