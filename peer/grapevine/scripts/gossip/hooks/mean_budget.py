"""Bounds the time for which a gossip script waits for means inside its training loop."""

from typing import Final

#: A script may wait for this many seconds, plus this fraction of the elapsed time.
FREE_SECONDS, FRACTION = 10.0, 0.1
#: A mean may take this many times as long as the previous attempt.
BACKOFF: Final = 2.0


class MeanBudget:
    """Shares the time among call sites with max-min fairness, so that a frequent reader can't use up the time of a rare checkpoint."""

    def __init__(self, now: float) -> None:
        self._began = self._retry_at = now
        self._timeout, self._has_worked = 0.0, False
        self._waited: dict[int, float] = {}

    def allowance(self, site: int, now: float) -> float:
        """Return how many seconds this call site may wait now, or 0."""
        own = self._waited.get(site, 0.0)
        left = FREE_SECONDS + FRACTION * (now - self._began) - sum(min(each, own) for each in self._waited.values())
        return max(left, FREE_SECONDS, self._timeout) if left > 0 and now >= self._retry_at else 0.0

    def charge(self, site: int, began: float, now: float, *, has_failed: bool) -> None:
        """Record a wait. After a timeout, all call sites first save up for a longer one.

        A timeout that follows a success is exempt, because its likely cause is a lost peer, not a slow link.
        """
        self._waited[site] = self._waited.get(site, 0.0) + now - began
        self._timeout = BACKOFF * (now - began)
        if has_failed and not self._has_worked:
            self._retry_at = now + self._timeout / FRACTION
        self._has_worked = not has_failed
