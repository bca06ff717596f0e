"""Decides when a kind of call is shared again, after its shared steps were slower than whole ones.

Whole calls don't measure shards or sums. So only a retry shows that the cause, such as another program, has gone. Retries back off
exponentially, and each pause is proportional to the time that the retry would lose."""

from __future__ import annotations

from typing import Final

#: A retry shares so many steps. They are the majority of the measurements that a machine keeps.
STEPS: Final = 4
#: The first pause is as long as the expected loss. It grows by the first factor with each retry, up to the second one.
BACKOFF, MAX_BACKOFF = 4, 256
#: A step of a retry counts as losing at least this fraction of a whole step, because resting processes must catch up.
MIN_LOSS: Final = 0.5


class Retries:
    """The retries of one kind of call. Its clock is the number of calls."""

    def __init__(self) -> None:
        self._backoff = 1
        self._paused_at: int | None = None
        self._until_calls = self._until_shared = 0.0  # a retry ends at the first of the two

    def see_gain(self) -> None:
        """Record that sharing pays."""
        self._paused_at = None

    def is_due(self, num_calls: int, num_shared: int, calls_per_step: float, loss: float) -> bool:
        """Return whether the call is shared although that does not seem to pay. loss: the fraction by which it would take longer."""
        if num_calls < self._until_calls and num_shared < self._until_shared:
            return True
        length = STEPS * max(calls_per_step, 1)
        if self._paused_at is None:
            self._paused_at = num_calls
            if num_shared > self._until_shared + length * self._backoff:  # it has paid for long, so the cause is new
                self._backoff = 1
        pause = length * max(loss, MIN_LOSS) * self._backoff
        if num_calls < self._paused_at + pause:
            return False
        # Machines that are behind get a limited time to catch up.
        self._until_calls, self._until_shared = num_calls + BACKOFF * length + pause / BACKOFF, num_shared + length
        self._paused_at, self._backoff = None, min(BACKOFF * self._backoff, MAX_BACKOFF)
        return True
