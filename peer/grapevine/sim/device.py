"""The device of a simulated peer. It computes gradients, and the virtual time at which each micro-batch (chunk) is finished.

The rules are the same as in grapevine/training/trainer.py: the device computes one chunk after the other, until the round closes or until
it has all chunks of the round (its quota).

The simulator has no event for the end of each chunk. The speed of the device within a round is known in advance. So the number of finished
chunks follows from the times at which the round opens and closes. Their gradients are computed when the round closes, with the parameters
that the peer had when the round opened. With local steps, they are computed at the peer's own vector y, which changes after each step. The
`Accumulator` of the daemon sums the gradients and makes the local steps.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from grapevine.protocols.gossip.effects import Accumulated
from grapevine.sim.prefetching import GradientRequest, Prefetcher
from grapevine.training.accumulator import Accumulator
from grapevine.training.chunk import Chunk, LocalGradientWorker
from grapevine.training.data import Indices, SampleStream
from grapevine.training.stragglers import Slowness, TraceEnded


class TaskGradients:
    """Computes the real gradients of a task for a simulated peer, in the order of its samples.

    Args:
        fuse: Whether to compute all micro-batches that use the same parameters in one pass. This is much faster, and changes the gradient
            only by rounding errors. If False, the gradient is bitwise identical to that of a real run.
        prefetcher: Computes gradients ahead of time in a second process. Requires `fuse`.
    """

    def __init__(
        self,
        gradient_worker: LocalGradientWorker,
        stream: SampleStream,
        *,
        fuse: bool,
        prefetcher: Prefetcher | None = None,
    ) -> None:
        self._gradient_worker = gradient_worker
        self._stream = stream
        self._fuse = fuse
        self._prefetcher = prefetcher
        self._drawn: deque[Indices] = deque()  # the samples of the next chunks, taken in advance
        # (the number of chunks, the request) that `prepare` has sent to the prefetcher.
        self._requested: tuple[int, GradientRequest | None] = (0, None)
        self._last_two = (0, 0)  # how many chunks were finished in each of the last two rounds

    def prepare(self, params: Tensor, num_chunks: int) -> None:
        """Begin to compute at most this many micro-batches in the background. params [d] must not change until `chunks` is called."""
        self.cancel()
        before, last = self._last_two
        if self._prefetcher is not None and before == last and 0 < last <= num_chunks:
            while len(self._drawn) < last:
                self._drawn.append(self._stream.next())
            indices: Indices = np.concatenate(list(islice(self._drawn, last)))
            self._requested = last, self._prefetcher.request(params, indices)

    def chunks(self, params: Tensor, num_chunks: int) -> Iterable[tuple[int, Chunk]]:
        """Compute the next chunks. Yield (how many were computed together, their sum). A sum is valid only until the next computation."""
        self._last_two = self._last_two[1], num_chunks
        gradients = self._take_prefetched(num_chunks)
        if not num_chunks:
            return
        if not self._fuse:
            self._gradient_worker.load(params)
            for _ in range(num_chunks):
                yield 1, self._compute_next()
            return
        seed = self._stream.seed
        samples = [self._next() for _ in range(num_chunks)]
        if gradients is None:
            self._gradient_worker.load(params)
            gradients = self._gradient_worker.compute(np.concatenate(samples), seed)
        yield num_chunks, gradients

    def _take_prefetched(self, num_chunks: int) -> Chunk | None:
        (expected, request), self._requested = self._requested, (0, None)
        if self._prefetcher is None or request is None:
            return None
        if expected == num_chunks:
            return self._prefetcher.take(request)
        self._prefetcher.drop(request)
        return None

    def cancel(self) -> None:
        self._take_prefetched(0)

    def take_part(self, position: int, num_samples: int) -> None:
        self._stream.take_part(position, num_samples)

    def next_chunk(self, params: Tensor) -> Chunk:
        """Compute the next chunk, and return it in its own memory."""
        self._gradient_worker.load(params)
        chunk = self._compute_next()
        return chunk._replace(gradient=chunk.gradient.clone())

    def skip_chunk(self) -> int:
        """Return the size of the next chunk, whose gradient would be dropped. Its samples are neither computed nor used up."""
        indices = self._next()
        if self._drawn:
            self._drawn.appendleft(indices)
        else:
            self._stream.push_back(indices)
        return len(indices)

    def _compute_next(self) -> Chunk:
        seed = self._stream.seed  # wrong if `_drawn` has samples, but then the task draws no random numbers
        return self._gradient_worker.compute(self._next(), seed)

    def _next(self) -> Indices:
        return self._drawn.popleft() if self._drawn else self._stream.next()


class NoGradients:
    """Replaces `TaskGradients` in simulations without a model, which only measure time."""

    def __init__(self, chunk_samples: int) -> None:
        self._chunk_samples = chunk_samples
        self._empty = torch.zeros(0)
        self._cached: dict[int, list[tuple[int, Chunk]]] = {0: []}

    def prepare(self, params: Tensor, num_chunks: int) -> None:
        return None

    def cancel(self) -> None:
        return None

    def chunks(self, params: Tensor, num_chunks: int) -> Iterable[tuple[int, Chunk]]:
        cached = self._cached.get(num_chunks)
        if cached is None:
            chunk = Chunk(self._empty, num_chunks * self._chunk_samples, 0.0, True)
            cached = self._cached[num_chunks] = [(num_chunks, chunk)]
        return cached

    def take_part(self, position: int, num_samples: int) -> None:
        self._chunk_samples = num_samples

    def next_chunk(self, params: Tensor) -> Chunk:
        return Chunk(self._empty, self._chunk_samples, 0.0, True)

    def skip_chunk(self) -> int:
        return self._chunk_samples


class Device:
    """The simulated device of one peer. All times are in seconds since the start of the run.

    Args:
        chunk_seconds: The duration of a micro-batch at normal speed.

    Attributes:
        quota_at: When the device finishes the last micro-batch of the open round. Infinite if no round is open.
        seconds_computing: The total compute time up to the last `close` or `stop`.
    """

    def __init__(
        self, gradients: TaskGradients | NoGradients, accumulator: Accumulator, slowness: Slowness, chunk_seconds: float
    ) -> None:
        self.quota_at = math.inf
        self._gradients = gradients
        self.accumulator = accumulator
        self._slowness = slowness
        self._per_chunk = slowness.per_chunk or (accumulator.local_params is not None and bool(slowness.draws))
        self._is_constant = slowness.trace is None and not slowness.draws
        self._chunk_seconds = chunk_seconds
        # The chunk that the device was computing when the last round closed. It counts in the first round that closes after its end.
        self._carried: Chunk | None = None
        self._carried_end = 0.0
        self._num_started = 0
        self._num_needed = 0  # how many chunks the device must start in this round. The carried one is not included
        self._first_begin = 0.0  # when the device begins the first of these chunks
        # If all chunks of a round take equally long, `_seconds_each` is their duration. Otherwise `_ends` has the time at which each ends.
        self._seconds_each = slowness.chunk_seconds(chunk_seconds, 0, 0)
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
        self._num_needed, self._first_begin = self.accumulator.quota_chunks, now
        if self._carried is not None:
            self._num_needed, self._first_begin = self._num_needed - 1, max(now, self._carried_end)
            self.seconds_computing += max(min(now, self._carried_end) - self._closed_at, 0.0)
        self._opened_at = now
        if not self._is_constant:
            self._plan()
        self.quota_at = self._end_of(self._num_needed)
        if self.accumulator.local_params is None:  # with local steps, most chunks need other parameters
            self._gradients.prepare(params, self._num_needed)
        return self.quota_at

    def _plan(self) -> None:
        slowness, batch = self._slowness, self.accumulator.batch
        if not self._per_chunk:
            self._seconds_each = slowness.chunk_seconds(self._chunk_seconds, batch(0), self._num_started)
            return
        end, self._ends = self._first_begin, []
        carried = self.accumulator.quota_chunks - self._num_needed
        for chunk in range(self._num_needed):
            try:
                seconds = slowness.chunk_seconds(self._chunk_seconds, batch(carried + chunk), self._num_started + chunk)
            except TraceEnded as error:
                self._trace_ended = error
                self._num_needed = chunk
                return
            end = slowness.finish(end, seconds)
            self._ends.append(end)

    def quota_reached(self) -> None:
        """Call this if the round is still open at the time `quota_at`. Raises TraceEnded if the trace has too few lines for the round."""
        if self._trace_ended is not None:
            raise self._trace_ended

    def _end_of(self, chunks: int) -> float:
        """Return when the device finishes this many of the micro-batches that it starts in this round."""
        if chunks <= 0:
            return self._first_begin
        if self._ends is not None:
            return self._ends[chunks - 1]
        return self._slowness.finish(self._first_begin, chunks * self._seconds_each)

    def _num_finished(self, now: float) -> int:
        """Return how many of the chunks that the device starts in this round are finished now."""
        if now >= self.quota_at and not self._is_held:
            return self._num_needed
        if self._ends is not None:
            return bisect_right(self._ends, now)
        count = min(int(max(now - self._first_begin, 0.0) / self._seconds_each) + 1, self._num_needed)
        while count and self._end_of(count) > now:  # the estimate is too high after pauses and by rounding
            count -= 1
        return count

    def hold(self, now: float) -> float:
        """Start no more chunks in this round. Return when the current chunk ends, or `now` if there is none."""
        self._is_held = True
        if now >= self.quota_at:
            return now
        if self._carried is not None and self._carried_end > now:
            self.quota_at = self._carried_end
        else:
            self.quota_at = self._end_of(self._num_finished(now) + 1)
        return self.quota_at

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
            self._count(finished, params)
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
            for count, chunk in self._gradients.chunks(params if y is None else y, next_chunks):
                accumulator.count(count, chunk)
            num_chunks -= next_chunks

    def _leave_in_flight(self, finished: int, params: Tensor) -> None:
        self._num_started += 1
        if self.accumulator.drops_in_flight:
            self.accumulator.start_chunk(self._gradients.skip_chunk())
            return
        self._carried = self._gradients.next_chunk(params)
        self._carried_end = self._end_of(finished + 1)
        self.accumulator.start_chunk(self._carried.num_samples)

    def stop(self, now: float) -> None:
        """Stop the device. The samples that no closed round contains count as abandoned."""
        if self.quota_at < math.inf:
            self.seconds_computing += max(min(now, self.quota_at) - self._opened_at, 0.0)
        elif self._carried is not None:
            self.seconds_computing += max(min(now, self._carried_end) - self._closed_at, 0.0)
        self.quota_at = math.inf
        self._gradients.cancel()
        self.accumulator.abandon()

    @property
    def nonfinite_in_a_row(self) -> int:
        return self.accumulator.nonfinite_in_a_row
