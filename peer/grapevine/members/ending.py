"""Decides from the records of scripts when their training loop has ended, so that the peers calculate their mean model."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from grapevine.members.loop_progress import LoopProgress

#: If all machines have the same data, the others get so many seconds for their last steps after half of them have ended.
GRACE_SECONDS: Final = 3.0


class Ending:
    """The rule for one peer. waits_for_all: whether each script must make all its steps, for instance because it has its own data.
    timeout: even then, the training ends if no script has made a step for so many seconds."""

    def __init__(self, timeout: float, *, waits_for_all: bool) -> None:
        self._timeout, self._waits_for_all = timeout, waits_for_all
        self._half_at = math.inf
        self._steps, self._steps_at = -1, math.inf

    def is_due(self, number: int, loops: Collection[LoopProgress], round_seconds: float, now: float) -> bool:
        """Return whether to calculate the mean with this number now. loops: those of all peers that train, this one included."""
        num_ended = sum(each.num_ended >= number for each in loops)
        if (steps := sum(each.steps for each in loops)) != self._steps or not num_ended:
            self._steps, self._steps_at = steps, now
        self._half_at = min(self._half_at, now) if 2 * num_ended >= len(loops) else math.inf
        if num_ended == len(loops) or now >= self._steps_at + self._timeout:
            return num_ended > 0
        return not self._waits_for_all and now >= self._half_at + max(GRACE_SECONDS, 2 * round_seconds)
