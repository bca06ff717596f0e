"""Decides when the scripts' training loops have ended, so that the peers can average their final models."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from grapevine.members.loop_progress import LoopProgress

#: With identical data: once half of the peers have finished, the rest get at least this many seconds for their last steps.
GRACE_SECONDS: Final = 3.0
#: If a peer with its own data is lost, the others wait this many seconds for its return before they end without it.
RETURN_SECONDS: Final = 60.0


class Ending:
    """Decides for one peer when the training loop has ended.

    Args:
        waits_for_all: Whether each script must make all its steps, for instance because it has its own data.
        timeout: Even then, the training ends if no script has made a step for this many seconds.
        return_seconds: How long to wait for a lost peer that has its own data.

    Attributes:
        num_lost: How many peers have participated in the current training loop, and are missing now.
        num_evicted: How many peers the operator has removed. They are not missing.
    """

    def __init__(self, timeout: float, *, waits_for_all: bool, return_seconds: float = 0.0) -> None:
        self.num_lost = self.num_evicted = 0
        self._timeout, self._waits_for_all, self._return_seconds = timeout, waits_for_all, return_seconds
        self._number, self._most, self._lost_at = 0, 0, -math.inf
        self._half_at = math.inf
        self._steps, self._steps_at = -1, math.inf

    def is_due(self, number: int, loops: Collection[LoopProgress], round_seconds: float, now: float) -> bool:
        """Return whether to average the peers' models now.

        Args:
            number: The number of the training loop that this average concludes.
            loops: The progress of all training peers, including this one.
            round_seconds: The duration of a round. The grace period lasts at least two rounds.
        """
        num_ended = sum(each.num_ended >= number for each in loops)
        if (steps := sum(each.steps for each in loops)) != self._steps or not num_ended:
            self._steps, self._steps_at = steps, now
        # The model of a loop that skips steps does not improve, so early stopping can end it. That must not end the others.
        num_complete = sum(each.num_ended >= number and not each.is_skipping for each in loops)
        self._half_at = min(self._half_at, now) if 2 * num_complete >= len(loops) else math.inf
        self._count(number, len(loops) + self.num_evicted, now)
        if self.num_lost and now < self._lost_at + self._return_seconds:
            return False
        if num_ended == len(loops) or now >= self._steps_at + self._timeout:
            return num_ended > 0
        return not self._waits_for_all and now >= self._half_at + max(GRACE_SECONDS, 2 * round_seconds)

    def _count(self, number: int, num_present: int, now: float) -> None:
        self._number, self._most = number, max(self._most if number == self._number else 0, num_present)
        if self._most - num_present > self.num_lost:
            self._lost_at = now
        self.num_lost = self._most - num_present
