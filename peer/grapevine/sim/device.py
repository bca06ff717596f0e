"""The device of a simulated peer. It computes gradients, and the virtual time at which each micro-batch (chunk) is finished.

The rules are the same as in grapevine/training/chunks/trainer.py: the device computes one chunk after the other, until the round closes or
until it has all chunks of the round (its quota).

The simulator has no event for the end of each chunk. The speed of the device within a round is known in advance. So the number of finished
chunks follows from the times at which the round opens and closes. Their gradients are computed when the round closes, with the parameters
that the peer had when the round opened. With local steps, they are computed at the peer's own vector y, which changes after each step. The
`Accumulator` of the daemon sums the gradients and makes the local steps.

A pass is one chunk, or a whole batch (grapevine/training/chunks/passes.py). `Device` counts passes, and the `Accumulator` counts chunks.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable

import torch
from torch import Tensor

from grapevine.gossip.core.effects import Accumulated
from grapevine.training.chunks.accumulator import Accumulator
from grapevine.training.chunks.chunk import Chunk, LocalGradientWorker
from grapevine.training.chunks.passes import PassPlanner
from grapevine.training.data.sampling import SampleStream
from grapevine.training.stragglers import Slowness, TraceEnded


class TaskGradients:
    """Computes the real gradients of a task for a simulated peer, in the order of its samples.

    Args:
        fuse: Whether to compute all micro-batches that use the same parameters in one pass. This is much faster, but only correct if their
            gradients add up. If False, the gradient is bitwise identical to that of a real run.
    """

    def __init__(
        self, gradient_worker: LocalGradientWorker, stream: SampleStream, planner: PassPlanner, *, fuse: bool
    ) -> None:
        self._planner = planner
        self._gradient_worker = gradient_worker
        self._stream = stream
        self._fuse = fuse

    def chunks(self, params: Tensor, num_chunks: int, pass_chunks: int) -> Iterable[tuple[int, Chunk]]:
        """Compute the next chunks. Yield (how many were computed together, their sum). A sum is valid only until the next computation."""
        self._gradient_worker.load(params)
        size = num_chunks if self._fuse else pass_chunks
        for _ in range(num_chunks // size):
            yield size, self._compute_next(size)

    def take_part(self, position: int, num_samples: int) -> None:
        self._stream.take_part(position, num_samples)

    def next_pass(self, params: Tensor, num_chunks: int = 1) -> Chunk:
        """Compute the next pass, and return it in its own memory."""
        self._gradient_worker.load(params)
        chunk = self._compute_next(num_chunks)
        return chunk._replace(gradient=chunk.gradient.clone())

    def next_samples(self, num_chunks: int) -> int:
        """Return the number of samples in the next chunks."""
        return self._planner.samples(num_chunks, self._stream.chunk_samples, self._stream.position)

    def _compute_next(self, num_chunks: int) -> Chunk:
        seed = self._stream.seed
        position = self._stream.position
        return self._gradient_worker.compute(self._stream.take(self.next_samples(num_chunks)), seed, position)


class NoGradients:
    """Replaces `TaskGradients` in simulations without a model, which only measure time."""

    def __init__(self, chunk_samples: int, planner: PassPlanner) -> None:
        self._chunk_samples, self._planner, self._position = chunk_samples, planner, 0
        self._empty = torch.zeros(0, device="cpu")

    def chunks(self, params: Tensor, num_chunks: int, pass_chunks: int) -> Iterable[tuple[int, Chunk]]:
        return [(num_chunks, self.next_pass(params, num_chunks))]

    def take_part(self, position: int, num_samples: int) -> None:
        self._chunk_samples = num_samples

    def next_pass(self, params: Tensor, num_chunks: int = 1) -> Chunk:
        num_samples = self.next_samples(num_chunks)
        self._position += num_samples
        return Chunk(self._empty, num_samples, 0.0, True)

    def next_samples(self, num_chunks: int) -> int:
        return self._planner.samples(num_chunks, self._chunk_samples, self._position)


class Device:
    """The simulated device of one peer. All times are in seconds since the start of the run.

    Args:
        chunk_seconds: The duration of a micro-batch at normal speed.
        pass_chunks: The number of chunks in a pass: 1, or those of a batch.

    Attributes:
        quota_at: When the device finishes the last micro-batch of the open round. Infinite if no round is open.
        seconds_computing: The total compute time up to the last `close` or `stop`.
    """

    def __init__(
        self,
        gradients: TaskGradients | NoGradients,
        accumulator: Accumulator,
        slowness: Slowness,
        chunk_seconds: float,
        pass_chunks: int = 1,
    ) -> None:
        self._pass_chunks = pass_chunks
        self.quota_at = math.inf
        self._gradients = gradients
        self.accumulator = accumulator
        self._slowness = slowness
        self._per_chunk = slowness.per_chunk or (accumulator.local_params is not None and bool(slowness.draws))
        self._is_constant = slowness.trace is None and not slowness.draws
        self._chunk_seconds = chunk_seconds
        # The pass that the device was computing when the last round closed. It counts in the first round that closes after its end.
        self._carried: Chunk | None = None
        self._carried_end = 0.0
        self._num_started = 0
        self._num_needed = 0  # how many passes the device must start in this round. The carried one is not included
        self._first_begin = 0.0  # when the device begins the first of these passes
        # If all passes of a round take equally long, `_seconds_each` is their duration. Otherwise `_ends` has the time at which each ends.
        self._seconds_each = pass_chunks * slowness.chunk_seconds(chunk_seconds, 0, 0)
        self._ends: list[float] | None = None
        self._opened_at = self._closed_at = 0.0
        self._is_held = False
        # Set if the trace is too short for the round. It is raised only if the round stays open until the first missing chunk.
        self._trace_ended: TraceEnded | None = None
        self.seconds_computing = 0.0

    def open(self, round: int, now: float, params: Tensor, samples_clock: int) -> float:
        """Start accumulating the gradients of a round, and return when the last micro-batch will finish (`quota_at`).

        If the trace is too short, return the start time of the first micro-batch for which it has no duration.
        """
        self.accumulator.open(round, params, samples_clock)
        self._is_held = False
        self._num_needed, self._first_begin = self.accumulator.quota_chunks // self._pass_chunks, now
        if self._carried is not None:
            self._num_needed -= self.accumulator.carried_quota(self._pass_chunks) // self._pass_chunks
            self._first_begin = max(now, self._carried_end)
            self.seconds_computing += max(min(now, self._carried_end) - self._closed_at, 0.0)
        self._opened_at = now
        if not self._is_constant:
            self._plan()
        self.quota_at = self._end_of(self._num_needed)
        return self.quota_at

    def _plan(self) -> None:
        slowness, batch, size = self._slowness, self.accumulator.batch, self._pass_chunks
        if not self._per_chunk:
            self._seconds_each = size * slowness.chunk_seconds(self._chunk_seconds, batch(0), self._num_started)
            return
        end, self._ends = self._first_begin, []
        carried = int(self._carried is not None)
        for number in range(self._num_needed):
            first = size * (self._num_started + number)
            try:
                seconds = slowness.pass_seconds(self._chunk_seconds, batch(size * (carried + number)), first, size)
            except TraceEnded as error:
                self._trace_ended = error
                self._num_needed = number
                return
            end = slowness.finish(end, seconds)
            self._ends.append(end)

    def step_time(self, now: float, local_steps: int) -> float:
        """Return about when a real device would make the next local step, which this one makes only when the round closes."""
        if self.accumulator.local_params is None or self.quota_at == math.inf:
            return now
        fraction = (self.accumulator.local_step + 1) / local_steps
        return min(now, self._opened_at + fraction * (self.quota_at - self._opened_at))

    def quota_reached(self) -> None:
        """Call this if the round is still open at the time `quota_at`. Raises TraceEnded if the trace has too few lines for the round."""
        if self._trace_ended is not None:
            raise self._trace_ended

    def _end_of(self, passes: int) -> float:
        """Return when the device finishes this many of the passes that it starts in this round."""
        if passes <= 0:
            return self._first_begin
        if self._ends is not None:
            return self._ends[passes - 1]
        return self._slowness.finish(self._first_begin, passes * self._seconds_each)

    def _num_finished(self, now: float) -> int:
        """Return how many of the passes that the device starts in this round are finished now."""
        if now >= self.quota_at and not self._is_held:
            return self._num_needed
        if self._ends is not None:
            return bisect_right(self._ends, now)
        count = min(int(max(now - self._first_begin, 0.0) / self._seconds_each) + 1, self._num_needed)
        while count and self._end_of(count) > now:  # the estimate is too high after pauses and by rounding
            count -= 1
        return count

    def num_started(self, now: float) -> int:
        """Return how many passes the device has begun since the start of the run."""
        if self.quota_at == math.inf or now <= self._first_begin:
            return self._num_started
        return self._num_started + min(self._num_finished(now) + 1, self._num_needed)

    def hold(self, now: float, until: float = math.inf) -> float:
        """Start no more chunks in this round. Return when the current chunk ends (`now` if there is none), but at most `until`."""
        if now >= self.quota_at:
            self._is_held = True
            return now
        if self._carried is not None and self._carried_end > now:
            end = self._carried_end
        else:
            end = self._end_of(self._num_finished(now) + 1)
        if end <= until:
            self._is_held, self.quota_at = True, end
        return min(end, until)

    def close(self, round: int, now: float, reason: str, params: Tensor) -> Accumulated:
        """Compute the gradients of the micro-batches that finished in time, and close the round.

        Args:
            params: The vector that was passed to `open`.
        """
        accumulator = self.accumulator
        self.seconds_computing += min(now, self.quota_at) - self._opened_at
        self._closed_at = now
        if self._carried is None or self._carried_end <= now:
            if self._carried is not None:
                accumulator.finish(self._carried)
                self._carried = None
            finished = self._num_finished(now)
            self._num_started += finished
            self._count(finished * self._pass_chunks, params)
            if finished < self._num_needed and not self._is_held:
                y = accumulator.local_params
                self._leave_in_flight(finished, params if y is None else y)
        done = accumulator.close(round, reason)
        if accumulator.is_outdated:
            accumulator.drop()
        self.quota_at = math.inf
        return done

    def _count(self, num_chunks: int, params: Tensor) -> None:
        accumulator, y = self.accumulator, self.accumulator.local_params
        while num_chunks > 0:
            next_chunks = min(num_chunks, accumulator.chunks_to_step)
            for count, chunk in self._gradients.chunks(params if y is None else y, next_chunks, self._pass_chunks):
                accumulator.count(count, chunk, self._pass_chunks)
            num_chunks -= next_chunks

    def _leave_in_flight(self, finished: int, params: Tensor) -> None:
        self._num_started += 1
        if self.accumulator.drops_in_flight:  # so its samples are neither computed nor used up
            self.accumulator.start_chunk(self._gradients.next_samples(self._pass_chunks), self._pass_chunks)
            return
        self._carried = self._gradients.next_pass(params, self._pass_chunks)
        self._carried_end = self._end_of(finished + 1)
        self.accumulator.start_chunk(self._carried.num_samples, self._pass_chunks)

    def stop(self, now: float) -> None:
        """Stop the device. The samples that no closed round contains count as abandoned."""
        if self.quota_at < math.inf:
            self.seconds_computing += max(min(now, self.quota_at) - self._opened_at, 0.0)
        elif self._carried is not None:
            self.seconds_computing += max(min(now, self._carried_end) - self._closed_at, 0.0)
        self.quota_at = math.inf
        self.accumulator.abandon()

    @property
    def computes_whole_batch(self) -> bool:
        return not self.accumulator.carried_quota(self._pass_chunks)

    @property
    def nonfinite_in_a_row(self) -> int:
        return self.accumulator.nonfinite_in_a_row
