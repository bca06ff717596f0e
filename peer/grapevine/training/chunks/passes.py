"""Decides how many chunks of its batch a peer computes in one forward and backward pass.

A chunk is the unit in which a round counts work, and in which emulated devices count time. A pass can't be interrupted, so a straggler
contributes to every round only if its passes are short. But short passes are slower, and can change the gradient (split_check.py).
"""

from __future__ import annotations

import math
from collections import deque
from enum import Enum, auto
from typing import Final

#: A peer's pace is the mean number of chunks in this many rounds.
PACE_ROUNDS: Final = 8
#: A peer is a straggler if it finishes less than this fraction of a batch per round.
STRAGGLER_PACE: Final = 0.5


class Splitting(Enum):
    """When a peer splits its batch into several passes."""

    ALWAYS = auto()  # one pass per chunk, as in the Non-blocking SGD paper
    IF_EQUAL = auto()  # the same, if the chunks' gradients add up to the batch's
    IF_EQUAL_AND_SLOW = auto()  # only a straggler, into passes that last about one round
    NEVER = auto()


class PassPlanner:
    """Chooses the size of a peer's next pass.

    Attributes:
        is_equal: Whether the chunks' gradients add up to the batch's. The caller sets it when `needs_check` is true.
    """

    def __init__(self, splitting: Splitting = Splitting.ALWAYS, batch_chunks: int = 1) -> None:
        self.batch_chunks = batch_chunks
        self.is_equal: bool | None = None
        self._splitting = splitting
        self._recent: deque[int] = deque(maxlen=PACE_ROUNDS)

    @property
    def needs_check(self) -> bool:
        """Whether the next pass depends on a split check that has not run yet."""
        is_unknown = self.is_equal is None and self._splitting is not Splitting.ALWAYS
        return is_unknown and self._preferred() < self.batch_chunks

    @property
    def chunks(self) -> int:
        """The number of chunks in the next pass, if the batch still needs that many."""
        return self._preferred() if self.is_equal or self._splitting is Splitting.ALWAYS else self.batch_chunks

    def stop_splitting(self) -> bool:
        """Compute whole batches from now on. Return whether the options demand chunks, which a pass must then compute in turn."""
        demands_chunks, self._splitting = self._splitting is Splitting.ALWAYS, Splitting.NEVER
        return demands_chunks

    def round_closed(self, num_chunks: int) -> None:
        """Record how many chunks this peer has contributed to a round."""
        if num_chunks or self._recent:  # the first pass is slow on any device
            self._recent.append(num_chunks)

    def _preferred(self) -> int:
        if self._splitting in (Splitting.ALWAYS, Splitting.IF_EQUAL):
            return 1
        if self._splitting is Splitting.NEVER or len(self._recent) < PACE_ROUNDS:
            return self.batch_chunks
        pace = sum(self._recent) / PACE_ROUNDS
        # Rounding up lets a peer return to whole batches if only the overhead of its short passes keeps it slow.
        return max(math.ceil(pace), 1) if pace < STRAGGLER_PACE * self.batch_chunks else self.batch_chunks
