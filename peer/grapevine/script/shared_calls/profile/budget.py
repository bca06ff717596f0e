"""The time budget of all shardability checks after the first one of each model."""

from __future__ import annotations

from typing import Final

#: Checks may take this fraction of the elapsed time. Experiments with sharding have their own budget (step_timer.py).
FRACTION: Final = 0.02
#: They may also take this many seconds, so that the checks of a small model need not wait.
ALLOWANCE_SECONDS = 1.0


class CheckBudget:
    """A balance of seconds that grows with the time since `began_at`. It reads no clock."""

    def __init__(self, began_at: float, allowance: float | None = None) -> None:
        self._began_at = began_at
        self._allowance = ALLOWANCE_SECONDS if allowance is None else allowance
        self.spent = 0.0

    def allows(self, now: float, seconds: float = 0.0) -> bool:
        """Return whether the balance covers a check of this duration.

        Without a duration, a check may overdraw the balance. No other check is allowed until that is repaid."""
        return self.spent + seconds <= self._allowance + FRACTION * (now - self._began_at)

    def spend(self, seconds: float) -> None:
        self.spent += seconds
