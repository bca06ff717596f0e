"""A token bucket."""

import math


class Budget:
    """Allows `burst` actions at once, and after that one action per interval."""

    def __init__(self, burst: int) -> None:
        self._burst = burst
        self._full_at = -math.inf

    def take(self, interval: float, now: float) -> bool:
        """Return whether an action is allowed now. If so, count it."""
        full_at = max(self._full_at, now) + interval
        if is_allowed := full_at - now <= self._burst * interval + 1e-6:
            self._full_at = full_at
        return is_allowed
