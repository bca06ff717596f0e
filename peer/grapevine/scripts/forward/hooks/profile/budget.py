"""Limits the time spent on shardability checks and on experiments, which shard steps to find out whether that is faster.

Both draw on one budget. The first check of each model is exempt.
"""

from typing import Final

#: Checks and experiments together may take this fraction of the elapsed time. Each can always use half of it, so that neither
#: starves the other. The total therefore stays within 3 %.
FRACTION: Final = 0.02
#: Checks may also take this many seconds, so that the checks of a small model need not wait.
ALLOWANCE_SECONDS = 1.0
#: Experiments may also lose this many seconds. Checks can't use them.
EXPERIMENT_SECONDS: Final = 1.5


class TimeBudget:
    """A balance of seconds that grows with the time since `began_at`. It reads no clock.

    Attributes:
        spent: The seconds that checks have taken.
    """

    def __init__(self, began_at: float, allowance: float | None = None) -> None:
        self._began_at = began_at
        self._allowance = ALLOWANCE_SECONDS if allowance is None else allowance
        self.spent = 0.0
        self._lost = 0.0  # by experiments; negative if sharding has saved time

    def allows(self, now: float, seconds: float = 0.0) -> bool:
        """Return whether the balance covers a check of this duration.

        A check without a duration is one that sharding depends on. It may overdraw the balance, and waits only until earlier checks are
        repaid. It must not wait for the losses of experiments, because these grow while the steps are replicated."""
        taken = self._lost - EXPERIMENT_SECONDS if seconds else 0.0
        return self.spent + seconds <= self._allowance + _remainder(now - self._began_at, taken)

    def spend(self, seconds: float) -> None:
        """Record the duration of a check."""
        self.spent += seconds

    def credit(self, elapsed: float) -> float:
        """Return the seconds that experiments may still lose after `elapsed` seconds of steps. This includes what sharding has saved."""
        return max(EXPERIMENT_SECONDS + _remainder(elapsed, self.spent - self._allowance) - self._lost, 0.0)

    def lose(self, elapsed: float, seconds: float) -> None:
        """Record that a step took this much longer than without sharding. The debt is capped, because one step can be very slow."""
        self._lost = min(self._lost + seconds, 2 * (EXPERIMENT_SECONDS + FRACTION * elapsed))


def _remainder(elapsed: float, taken: float) -> float:
    """Return the seconds available to checks (or experiments) after the other has used `taken`. At least half always remains."""
    return max(FRACTION * elapsed - max(taken, 0.0), FRACTION * elapsed / 2)
