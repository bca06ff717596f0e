"""Lets a site jump only by whole cycles of its optimizers.

A GAN may step its generator `if step % 5 == 0`. A site that is five times slower could land on such a step always, or never. If it jumps
by multiples of five, its generator keeps its share of the steps.
"""

import math
from collections.abc import Collection
from typing import Final

#: An optimizer that has not run for this many steps has a pause, and is no part of a cycle.
LONGEST: Final = 20


class Cadence:
    """Measures the intervals of the optimizers, in the site's own steps."""

    def __init__(self, num_optimizers: int) -> None:
        self._num_steps = self._jumped_at = 0
        self._last, self._intervals = [0] * num_optimizers, [0] * num_optimizers

    def add_step(self, numbers: Collection[int]) -> None:
        """Count a step in which these optimizers have run."""
        self._num_steps += 1
        for number in numbers:
            interval = self._num_steps - self._last[number]
            # A jump may have changed it.
            is_valid = self._last[number] > self._jumped_at or interval == self._intervals[number]
            self._intervals[number] = interval if is_valid and interval <= LONGEST else 0
            self._last[number] = self._num_steps

    def interval(self, number: int) -> int:
        """Return the interval that an optimizer has if it runs in the current step, or 1 if that is unknown."""
        return self._num_steps + 1 - self._last[number] if self._last[number] else 1

    def allowed(self, jump: int) -> int:
        """Return the jump that the site makes instead of this one. It is 0 while an interval is unknown, or an optimizer is overdue."""
        if len(self._last) == 1:
            return jump
        waits = [(self._num_steps - last, interval) for last, interval in zip(self._last, self._intervals, strict=True)]
        active = [(wait, interval) for wait, interval in waits if wait < LONGEST]
        if any(wait >= interval for wait, interval in active):
            return 0
        if jump := jump - jump % math.lcm(*(interval for _, interval in active)):
            self._jumped_at = self._num_steps
        return jump
