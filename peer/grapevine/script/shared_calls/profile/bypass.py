"""Decides when the first process of a host passes all calls straight to the model, because sharding has not paid for a while.

Seeding, timing and logging each inner module costs a fifth of a short step. But an idle process can't fast-forward through steps without
these entries, so it will hardly catch up again. Therefore the bypass begins late, and only if that cost matters."""

from __future__ import annotations

from collections import deque
from typing import Final

from grapevine.balancing.medians import median_low
from grapevine.script.shared_calls.profile.laps import NUM_LAPS
from grapevine.script.shared_calls.profile.step_timer import Step

#: The bypass begins after this many seconds alone, with this many times as many steps as were sharded.
IDLE_SECONDS: Final = 10.0
IDLE_FACTOR: Final = 3
#: Grapevine's own work must have taken at least this fraction of these seconds.
OVERHEAD: Final = 0.02
#: The bypass ends if the steps become this many times as long, as in a new phase of the training.
GROWTH: Final = 2.0


class Bypass:
    """Changes only between steps, because a script can repeat a call of the same step with the same random numbers.

    Attributes:
        is_allowed: False if a checkpoint or a peer on another host may need the complete log.
        is_active: Whether the calls of the present step are bypassed.
    """

    def __init__(self) -> None:
        self.is_allowed = self.is_active = False
        self._recent: deque[float] = deque(maxlen=NUM_LAPS)
        self._first_seconds = 0.0  # of a step when the bypass began
        self._idle_seconds = self._overhead = 0.0
        self._balance = 0  # of steps alone against sharded ones

    def add(self, step: Step, overhead: float, *, needs_others: bool) -> None:
        """Record a step. overhead: the seconds of Grapevine's own work in it. needs_others: whether any peer may help soon."""
        self._recent.append(step.seconds)
        if step.way == "sharded":
            self._balance -= IDLE_FACTOR
        if step.way != "alone" or needs_others:
            if self.is_active:
                self._end()
        elif not self.is_active:
            self._balance += 1
            self._idle_seconds += step.seconds
            self._overhead += overhead
            has_waited = self._idle_seconds >= IDLE_SECONDS and self._balance > 0
            self.is_active = self.is_allowed and has_waited and self._overhead >= OVERHEAD * self._idle_seconds
            self._first_seconds = median_low(self._recent)
        elif median_low(self._recent) > GROWTH * self._first_seconds:
            self._end()

    def _end(self) -> None:
        self.is_active = False
        self._idle_seconds = self._overhead = 0.0
