"""Tells a loop whose step jumps when an interval has passed."""

from collections.abc import Hashable
from numbers import Integral
from typing import NamedTuple


class _Moment(NamedTuple):
    step: int
    iteration: int


class Intervals:
    """Counts for each place in the script separately. So a question that only rank 0 asks changes no other answer.

    Args:
        first_step: The intervals that end at this step or before it have been handled by an earlier process.
    """

    def __init__(self, first_step: int) -> None:
        self._start, self._iteration = _Moment(first_step, -1), 0
        self._due_at: dict[tuple[Hashable, int], _Moment] = {}

    def end_iteration(self) -> None:
        """Begin another iteration. It has the same step if a GradScaler has skipped the optimizer."""
        self._iteration += 1

    def is_due(self, place: Hashable, length: int, step: int) -> bool:
        if isinstance(length, bool) or not isinstance(length, Integral) or length < 1:
            raise ValueError(f"the interval must be a positive integer, not {length!r}")
        key, now = (place, length), _Moment(step, self._iteration)
        if step // length > self._due_at.get(key, self._start).step // length:
            self._due_at[key] = now
        return self._due_at.get(key) == now
