"""Tells early stopping in the user's own loop from other reasons to leave it, such as a time limit that follows a validation.

A *stall* is a series of validations of the mean without a new best loss, or without a new best accuracy if no loss is logged. Early
stopping ends a loop at the first stall that exceeds its patience. So that stall is longer than each one after which a site has trained on.
This module compares it with the site's own ones, and gossip/ending.py with those of the others.

In doubt, the loop only leaves the run. That costs time at most, because sites with the same early stopping then end by themselves.
"""

import math
from collections.abc import Mapping
from typing import Final

from grapevine.members.validation import metric_name

#: A shorter stall can be noise in a loss that is still falling, so a time limit often meets one.
MIN_STALL: Final = 3


class Stalls:
    """Follows the validations of the mean at one site."""

    def __init__(self) -> None:
        self._step, self._values = -1, dict[str, float]()  # of the last validation
        self._best, self._earlier, self._survived = math.inf, 0, 0  # before it

    def add(self, step: int, values: Mapping[str, float]) -> None:
        """Record metrics of the mean. Calls in the same step add to each other."""
        if step != self._step and not math.isnan(score := _score(self._values)):
            self._earlier, self._survived, self._best = self._current, self.longest, min(self._best, score)
        self._values = {**self._values, **values} if step == self._step else dict(values)
        self._step = step

    @property
    def _current(self) -> int:
        return self._earlier + 1 if _score(self._values) >= self._best else 0

    @property
    def longest(self) -> int:
        return max(self._survived, self._current)

    def at_end(self, step: int) -> int:
        """Return the length of the stall that may have ended the loop at this step, or 0."""
        is_new_record = self._current > self._survived and self._current >= MIN_STALL
        return self._current if step == self._step and is_new_record else 0


def _score(values: Mapping[str, float]) -> float:
    """Return a number that falls when the model improves, or NaN."""
    if name := metric_name("loss", values):
        return values[name]
    return -values[name] if (name := metric_name("accuracy", values)) else math.nan
