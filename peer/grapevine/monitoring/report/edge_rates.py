"""Measure the exchange rate and the staleness of each edge of a peer. Training does not depend on them."""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from statistics import fmean
from typing import Final

#: This many neighbours get their own label in Prometheus, and later ones share OTHER. With random graphs, every peer becomes a
#: neighbour, so N peers would export N^2 series. Replacing old labels would not help, because Prometheus keeps their series.
MAX_LABELS: Final = 32
OTHER: Final = "other"
#: Recent values cover this many seconds, but at least two exchanges and at most MAX_RECENT.
RECENT_SECONDS: Final = 10.0
MAX_RECENT: Final = 128


class EdgeRates:
    """Counts the completed exchanges of a peer, by neighbour."""

    def __init__(self) -> None:
        self._totals: dict[str, tuple[int, int]] = {}
        self._recent: dict[int, deque[tuple[float, int]]] = {}

    def add(self, mixed: Mapping[int, int], now: float) -> None:
        """Record the exchanges of a round, given the staleness of each one by neighbour."""
        for neighbor, staleness in mixed.items():
            total, count = self._totals[label := self._label(neighbor)]
            self._totals[label] = total + staleness, count + 1
            recent = self._recent.setdefault(neighbor, deque(maxlen=MAX_RECENT))
            recent.append((now, staleness))
            _forget_old(recent, now)

    def totals(self, neighbors: Iterable[int]) -> Mapping[str, tuple[int, int]]:
        """Return the sum of the staleness and the number of exchanges, by label.

        `neighbors` are included even without an exchange. The result is empty before the peer's first exchange, because some algorithms
        have none.
        """
        if self._totals:
            for neighbor in neighbors:
                self._label(neighbor)
        return self._totals

    def recent(self, neighbor: int, now: float) -> tuple[float, float]:
        """Return the recent exchanges per second with a neighbour, and their mean staleness in rounds. Unknown values are NaN."""
        if (recent := self._recent.get(neighbor)) is None:
            return math.nan, math.nan
        _forget_old(recent, now)
        first, last, count = recent[0][0], recent[-1][0], len(recent)
        # The second term lowers the rate once the next exchange is overdue.
        rate = min((count - 1) / (last - first), count / (now - first)) if last > first else math.nan
        return rate, fmean(staleness for _, staleness in recent)

    def _label(self, neighbor: int) -> str:
        """Return the label of a neighbour, and assign one at the first call."""
        label = str(neighbor) if str(neighbor) in self._totals or len(self._totals) < MAX_LABELS else OTHER
        self._totals.setdefault(label, (0, 0))
        return label


def _forget_old(recent: deque[tuple[float, int]], now: float) -> None:
    while len(recent) > 2 and recent[1][0] < now - RECENT_SECONDS:
        recent.popleft()
