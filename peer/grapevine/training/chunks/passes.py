"""Decides how many chunks of its batch a peer computes in one forward and backward pass.

A chunk is the unit in which a round counts work, and in which emulated devices count time. A pass can't be interrupted, so a straggler
contributes to every round only if its passes are short. But short passes are slower, and can change the gradient (split_check.py).

A pass often has a fixed cost, as on a GPU that a small batch does not fill. So a straggler compares the times of its short passes with
that of a whole batch, and splits only as far as it keeps most of its throughput.
"""

import math
from collections import deque
from enum import Enum, auto
from typing import Final

#: A peer's pace is the mean number of chunks in this many rounds.
PACE_ROUNDS: Final = 8
#: A peer is a straggler if it finishes less than this fraction of a batch per round.
STRAGGLER_PACE: Final = 0.5
#: Short passes must keep this fraction of the throughput of whole batches.
KEPT: Final = 0.75
#: The best of this many short passes counts, because a busy host or a new shape can slow down any single one.
TRIED_PASSES: Final = 3
#: After the work of this many batches, a straggler measures a whole batch and short passes again.
RETRY_BATCHES: Final = 64


class Splitting(Enum):
    """When a peer splits its batch into several passes."""

    ALWAYS = auto()  # one pass per chunk, as in the Non-blocking SGD paper
    IF_EQUAL = auto()  # the same, if the chunks' gradients add up to the batch's
    IF_EQUAL_AND_SLOW = auto()  # only a straggler, into passes that last about one round
    NEVER = auto()


class PassPlanner:
    """Chooses the size of a peer's next pass.

    Args:
        extra_samples: How many chunks of a batch have one sample more than the others.

    Attributes:
        is_equal: Whether the chunks' gradients add up to the batch's. The caller sets it after the split check.
    """

    def __init__(self, splitting: Splitting = Splitting.ALWAYS, batch_chunks: int = 1, extra_samples: int = 0) -> None:
        self.batch_chunks, self._extra_samples = batch_chunks, extra_samples
        self.is_equal = False
        self._splitting = splitting
        self._recent: deque[int] = deque(maxlen=PACE_ROUNDS)
        self._batch_seconds = math.inf  # of the last whole batch
        self._short: deque[tuple[int, float]] = deque(maxlen=TRIED_PASSES)  # the chunks and seconds of later passes
        self._min_chunks = 1  # smaller passes lose too much throughput
        self._chunks_to_retry = RETRY_BATCHES * batch_chunks
        self._was_late = False  # the last pass

    @property
    def chunks(self) -> int:
        """The number of chunks in the next pass, if the batch still needs that many."""
        return self._preferred() if self.is_equal or self._splitting is Splitting.ALWAYS else self.batch_chunks

    def chunks_within(self, missing: int) -> int:
        """Return the number of chunks in the next pass, if the batch still needs `missing` ones.

        A late pass counts towards the next round's batch. If each pass only completed such a batch, a straggler would never return to
        whole ones.
        """
        may_exceed = self._was_late and self._splitting is Splitting.IF_EQUAL_AND_SLOW
        return self.chunks if may_exceed and self.chunks == self.batch_chunks else min(self.chunks, missing)

    def samples(self, num_chunks: int, chunk_samples: int, position: int) -> int:
        """Return the number of samples in the chunks that begin at this position of the peer's data.

        The larger chunks are evenly spaced, so any `batch_chunks` consecutive chunks have exactly the samples of a batch.
        """
        if not self._extra_samples:
            return num_chunks * chunk_samples
        batch_samples = self.batch_chunks * chunk_samples + self._extra_samples
        first = ((position + 1) * self.batch_chunks - 1) // batch_samples  # the chunk that contains the position
        return (first + num_chunks) * batch_samples // self.batch_chunks - position

    def stop_splitting(self) -> bool:
        """Compute whole batches from now on. Return whether the options demand chunks, which a pass must then compute in turn."""
        demands_chunks, self._splitting = self._splitting is Splitting.ALWAYS, Splitting.NEVER
        return demands_chunks

    def round_closed(self, num_chunks: int) -> None:
        """Record how many chunks this peer has contributed to a round."""
        if num_chunks or self._recent:  # the first pass is slow on any device
            self._recent.append(num_chunks)

    def pass_finished(self, num_chunks: int, seconds: float, *, is_late: bool) -> None:
        """Record the time of a pass, and whether its round had closed before it ended."""
        self._was_late = is_late
        self._chunks_to_retry -= num_chunks
        if num_chunks < self.batch_chunks:
            self._short.append((num_chunks, seconds))
            if len(self._short) == TRIED_PASSES:
                self._min_chunks = max(self._min_chunks, min(self._efficient_chunks(*each) for each in self._short))
            return
        has_slowed_down = bool(self._short) and KEPT * seconds > self._batch_seconds  # so the comparison was unfair
        if has_slowed_down or self._chunks_to_retry + num_chunks <= 0:
            self._min_chunks, self._chunks_to_retry = 1, RETRY_BATCHES * self.batch_chunks
        self._batch_seconds = seconds
        self._short.clear()

    def _efficient_chunks(self, num_chunks: int, seconds: float) -> int:
        """Return the smallest size of a pass that is worth its cost, judging by a short pass, or 1 if that pass was."""
        batch, whole = self.batch_chunks, self._batch_seconds
        if KEPT * seconds * batch <= num_chunks * whole:
            return 1
        for size in range(num_chunks + 1, batch // 2 + 1):  # a larger pass leaves a small one to complete the batch
            expected = seconds + (whole - seconds) * (size - num_chunks) / (batch - num_chunks)
            if KEPT * expected * batch <= size * whole:
                return size
        return batch

    def _preferred(self) -> int:
        if self._splitting in (Splitting.ALWAYS, Splitting.IF_EQUAL):
            return 1
        if self._splitting is Splitting.NEVER or len(self._recent) < PACE_ROUNDS or self._chunks_to_retry <= 0:
            return self.batch_chunks
        pace = sum(self._recent) / PACE_ROUNDS
        # Rounding up lets a peer return to whole batches if only the overhead of its short passes keeps it slow.
        return (
            max(math.ceil(pace), self._min_chunks) if pace < STRAGGLER_PACE * self.batch_chunks else self.batch_chunks
        )
