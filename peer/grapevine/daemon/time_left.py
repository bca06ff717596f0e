"""Estimates which limit ends a run first, and when."""

import math
from collections import deque
from collections.abc import Sequence
from typing import Final

#: The rates are the means over at most this many marks, which are at least a second apart.
MAX_MARKS: Final = 120


class TimeLeft:
    """Extrapolates counters, such as the rounds and the samples, from their recent rates."""

    def __init__(self) -> None:
        self._marks: deque[tuple[float, Sequence[float]]] = deque(maxlen=MAX_MARKS)
        self._latest: tuple[float, Sequence[float]] = (0.0, ())
        self._num_peers = 0

    def set_num_peers(self, num_peers: int) -> None:
        """Note how many peers train. If their number has changed, the earlier rates no longer hold."""
        if num_peers != self._num_peers:
            self._num_peers = num_peers
            self._marks.clear()

    def add(self, now: float, counts: Sequence[float]) -> None:
        """Note the counters at the end of a round. The first round sets no rate, because it includes the warm-up."""
        self._latest = now, counts
        if not self._marks or now >= self._marks[-1][0] + 1.0:
            self._marks.append(self._latest)

    def estimate(
        self, now: float, counts: Sequence[float], limits: Sequence[float], seconds: float, max_seconds: float
    ) -> dict[str, float]:
        """Return the `progress` from 0 to 1 toward the first limit, and the `seconds_left`. Unknown values are absent.

        Args:
            limits: The limit of each counter, or infinity.
            seconds: The training time of the whole run, which `max_seconds` limits.
        """
        ends = [
            (self._seconds_for(i, limit - count, now), count / limit)
            for i, (count, limit) in enumerate(zip(counts, limits, strict=True))
            if limit < math.inf
        ]
        if max_seconds < math.inf:
            ends.append((max(max_seconds - seconds, 0.0), seconds / max_seconds))
        if not ends:
            return {}
        if any(math.isnan(left) for left, _ in ends):
            return {"progress": min(max(fraction for _, fraction in ends), 1.0)}
        left, fraction = min(ends)
        return {"progress": min(fraction, 1.0), "seconds_left": left}

    def _seconds_for(self, index: int, remaining: float, now: float) -> float:
        """Return how long a counter needs to grow by `remaining`, or NaN if its rate is unknown."""
        if remaining <= 0:
            return 0.0
        if not self._marks:
            return math.nan
        (first_at, first), (last_at, last) = self._marks[0], self._latest
        if last_at <= first_at or last[index] <= first[index]:
            return math.nan
        return max(remaining * (last_at - first_at) / (last[index] - first[index]) - (now - last_at), 0.0)
