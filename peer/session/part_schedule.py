"""Determines which part of each batch this machine computes."""

from __future__ import annotations

from collections import deque

from grapevine.sharing.parts import EMPTY, WHOLE, Part


class PartSchedule:
    """The parts of this machine, now and later.

    part: the part now. num_late: how many of the next parts are left out, because this machine is late."""

    def __init__(self) -> None:
        self.part = WHOLE
        self.num_late = 0
        self._next: deque[tuple[int, Part]] = deque()

    def add(self, part: Part, first: int) -> None:
        """Use this part from the training batch number `first` on, instead of the parts that were planned for these batches."""
        while self._next and self._next[-1][0] >= first:
            self._next.pop()
        self._next.append((first, part))

    def next_part(self, number: int, length: int, is_first_of_step: bool) -> Part | None:
        """Return the part of the training batch with this number; None: the batch is too small to be divided."""
        while is_first_of_step and self._next and self._next[0][0] <= number:
            self.part = self._next.popleft()[1]
        if self.num_late:
            self.num_late -= 1
            return EMPTY
        return self.part if length > 1 else None
