"""Lets a machine that trains alone make short steps almost without the cost of Grapevine's hooks in torch.

The hooks need about a tenth of a step of a few milliseconds. But as long as each step takes the next whole batch of the same loader, there
is nothing to divide, add up or learn. So the hooks only count, and the other parts record all these steps at once, afterwards.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TypeAlias

#: Gets the numbers of batches and of steps.
Record: TypeAlias = Callable[[int, int], object]


class QuickSteps:
    """A series of steps that the hooks only count. It ends as soon as the script does anything else.

    source: the pass from which the batches come; None between two series. num_steps: those that are not recorded yet."""

    def __init__(self) -> None:
        self.source: object = None
        self._optimizer: object = None
        self._records: Sequence[Record] = ()
        self._num_batches = self.num_steps = self._num_scaled = self._max_batches = 0
        self._until = 0.0

    def begin(self, source: object, optimizer: object, max_batches: int, until: float, *records: Record) -> None:
        """Begin a series after a step. until: the time after which no further batch belongs to it. records: called at its end."""
        self.source, self._optimizer, self._records = source, optimizer, records
        self._max_batches, self._until, self._num_scaled = max_batches, until, 0

    def may_skip_step(self) -> None:
        """Count a step for the last batch even if the optimizer makes none, because GradScaler decides this."""
        self.num_steps = self._num_scaled = self._num_batches

    def count_batch(self) -> bool:
        """Return whether the next batch of the source belongs to the series. If not, end it."""
        if self.num_steps == self._num_batches < self._max_batches and time.monotonic() < self._until:
            self._num_batches += 1
            return True
        self.end()
        return False

    def count_step(self, optimizer: object) -> bool:
        """Return whether the next step of this optimizer belongs to the series. If not, end it."""
        if optimizer is self._optimizer and (
            self.num_steps < self._num_batches or self.num_steps == self._num_scaled > 0
        ):
            self.num_steps, self._num_scaled = self._num_batches, 0
            return True
        self.end()
        return False

    def end(self) -> None:
        """End the series, if there is one."""
        records, self._records, self.source, self._optimizer = self._records, (), None, None
        counts, self._num_batches, self.num_steps = (self._num_batches, self.num_steps), 0, 0
        for record in records:
            record(*counts)
