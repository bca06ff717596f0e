"""Decides when the first peer of a host stops intercepting forward passes, because sharding has given no speedup for a while.

Seeding, timing and logging each submodule costs a fifth of a short step. But an idle peer needs those log entries to fast-forward, and
will hardly catch up without them. The bypass therefore starts late, and only if the overhead is significant.
"""

from collections import deque
from typing import Final

from grapevine.balancing.medians import median_low
from grapevine.scripts.forward.hooks.profile.call_timer import NUM_TIMINGS
from grapevine.scripts.forward.hooks.profile.step_timer import StepTiming

#: The bypass starts after this many seconds of training alone, once the steps alone outnumber the sharded ones by this factor.
IDLE_SECONDS: Final = 10.0
IDLE_FACTOR: Final = 3
#: Grapevine's overhead must be at least this fraction of that time.
OVERHEAD: Final = 0.02
#: The bypass ends if the steps become this many times as long, as in a new phase of the training.
GROWTH: Final = 2.0


class BypassPolicy:
    """Tracks whether forward passes go directly to the model.

    The decision changes only between steps, because a script can repeat a forward pass within a step with the same random numbers.

    Attributes:
        is_allowed: False if a checkpoint or a peer on another host may need the complete log.
        is_active: Whether the forward passes of the current step bypass Grapevine.
    """

    def __init__(self) -> None:
        self.is_allowed = False
        self.is_active = False
        self._recent: deque[float] = deque(maxlen=NUM_TIMINGS)
        self._first_seconds = 0.0  # the step time when the bypass started
        self._idle_seconds = 0.0
        self._overhead = 0.0
        self._balance = 0  # steps alone, minus IDLE_FACTOR for each sharded step

    def add(self, step: StepTiming, overhead: float, *, needs_others: bool) -> None:
        """Record a step, and start or end the bypass.

        Args:
            step: The timing of the step.
            overhead: The seconds of Grapevine overhead in the step.
            needs_others: Whether another peer may get a shard soon.
        """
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
