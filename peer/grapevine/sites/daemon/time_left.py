"""Estimates the remaining time of a script."""

import math
from collections import deque
from typing import Final

#: The remaining time is estimated from this many recent progress updates. A script sends at most one per second.
NUM_CHANGES: Final = 120


class TimeLeft:
    """Estimates the end of a training from its recent progress. All methods get the time as an argument."""

    def __init__(self) -> None:
        self._changes: deque[tuple[float, float]] = deque(maxlen=NUM_CHANGES)  # (time, fraction)
        self._num_peers = 0

    def set_num_peers(self, num_peers: int) -> None:
        """Note how many peers train. If their number has changed, the earlier rate no longer holds."""
        if num_peers != self._num_peers:
            self._num_peers = num_peers
            self.forget()

    def add(self, fraction: float, now: float) -> None:
        if self._changes and fraction < self._changes[-1][1]:  # the next training, or the bar of the next epoch
            self.forget()
        if not self._changes or fraction > self._changes[-1][1]:
            self._changes.append((now, fraction))

    def forget(self) -> None:
        self._changes.clear()

    def seconds(self, now: float) -> float:
        """Return the estimated seconds left, or NaN. If training stalls, the countdown stops after one average update interval."""
        if len(self._changes) < 2:
            return math.nan
        (began, first), (changed, last) = self._changes[0], self._changes[-1]
        since = min(now - changed, (changed - began) / (len(self._changes) - 1))
        return max((1 - last) * (changed - began) / (last - first) - since, 0.0)
