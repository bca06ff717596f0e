"""Divides each batch among the machines of a cluster, in proportion to their speeds. So all of them finish at the same time.

A machine with a very small part gets no samples at all, because each batch also has a fixed cost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from itertools import accumulate
from typing import NamedTuple


class Part(NamedTuple):
    """The part of each batch that one machine computes: from the fraction `start` to the fraction `stop`, both from 0 to 1.

    The parts of all machines touch each other and cover the batch, so together they use each sample once."""

    start: float = 0.0
    stop: float = 1.0

    def of(self, length: int) -> slice:
        """Return which samples of a batch with so many samples belong to this part. The result can be empty."""
        return slice(round(self.start * length), round(self.stop * length))


#: The part of a machine that computes whole batches.
WHOLE = Part()
#: The part of a machine that computes no samples.
EMPTY = Part(0.0, 0.0)


class Share(NamedTuple):
    """What one machine must know of a `Plan`. It computes this part of each batch, beginning with the batch number `first`.

    largest: the part of the fastest machine, as a fraction of the batch. num_machines: how many machines make the steps.
    link_seconds: the values of `Plan.too_far`."""

    part: Part = WHOLE
    first: int = 0
    largest: float = 1.0
    num_machines: int = 1
    link_seconds: tuple[float, ...] = ()


def divide(speeds: Mapping[int, float]) -> dict[int, Part]:
    """Return the part of each machine. speeds: samples per second, by the number of the machine. At least one speed must be above 0."""
    total = sum(speeds.values())
    stops = [stop / total for stop in accumulate(speeds.values())]
    stops[-1] = 1.0  # the division may round
    return {machine: Part(start, stop) for machine, start, stop in zip(speeds, [0.0, *stops], stops, strict=False)}


class PartSchedule:
    """The parts of this machine, now and later.

    part: the part now. num_late: how many of the next parts are left out, because this machine is late."""

    def __init__(self) -> None:
        self.part = WHOLE
        self.num_late = 0
        self._next: deque[tuple[int, Part]] = deque()

    @property
    def stays_whole(self) -> bool:
        return self.part == WHOLE and not self._next and not self.num_late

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
