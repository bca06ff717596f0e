"""Detects faulty peers by the sizes of their contributions, and decides how long they stay in quarantine.

With non-IID data, a healthy contribution can be 30 times the median of its round. So the reference is the largest median of the last WINDOW
rounds. Near convergence, one hard sample exceeds that too, so a size that was usual earlier in the run is never an outlier.

A minority can't raise a median. So the limit does not grow, however long a fault lasts.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median_low
from typing import Final

from grapevine.members.anomaly import MAX_OPPONENTS, Anomaly

WINDOW: Final = 50
#: An outlier exceeds both this multiple of the reference, and PEAK_MULTIPLE times the largest median of the run.
MULTIPLE: Final = 10.0
PEAK_MULTIPLE: Final = 4.0
#: A verdict needs this many outliers, or one that exceeds the limit by this factor.
STRIKES: Final = 3
#: A peer is cleared after this many normal contributions in a row. With small batches, a faulty peer has some harmless ones.
PROBATION: Final = 20


@dataclass(slots=True)
class _Suspect:
    since: int
    strikes: int = 0
    num_normal: int = 0


class Quarantine:
    """Judges the contributions of each round. Peers that observe the same sizes reach the same verdicts.

    Args:
        reason: What the sizes measure: "gradient", "update" or "buffers".

    Attributes:
        verdicts: The quarantined and the disputed peers.
    """

    def __init__(self, reason: str) -> None:
        self.reason = reason
        self.verdicts: dict[int, Anomaly] = {}
        self._medians: deque[float] = deque(maxlen=WINDOW)
        self._peak = 0.0
        self._latest: dict[int, float] = {}
        self._suspects: dict[int, _Suspect] = {}

    @property
    def reference(self) -> float:
        """The usual size of a contribution; 0 if it is still unknown."""
        return max(self._medians, default=0.0)

    @property
    def limit(self) -> float:
        """The size above which a contribution is an outlier."""
        return max(MULTIPLE * self.reference, PEAK_MULTIPLE * self._peak) or math.inf

    def is_suspect(self, peer: int) -> bool:
        return peer in self._suspects

    def is_quarantined(self, peer: int) -> bool:
        return peer in self.verdicts and self.verdicts[peer].is_quarantined

    def observe(self, round: int, sizes: Mapping[int, float]) -> set[int]:
        """Update the verdicts, and return the peers whose contributions must be left out of this round.

        Args:
            sizes: The norm of the contribution of each live peer, also of those in quarantine; 0 if it has none in this round.
        """
        sizes = {peer: math.inf if math.isnan(size) else size for peer, size in sizes.items()}
        latest = self._latest = {j: known for j, size in sizes.items() if (known := size or self._latest.get(j))}
        trusted = [j for j in latest if latest[j] < math.inf and not self.is_quarantined(j)]
        if 2 * len(latest) > len(sizes) and 2 * len(trusted) >= len(latest):
            median = min(median_low(latest.values()), max(latest[j] for j in trusted))
            self._medians.append(median)
            self._peak = max(self._peak, median)
        limit = self.limit
        normal = sorted(j for j in latest if latest[j] < limit)
        has_majority = 2 * len(normal) > len(latest)
        # A peer that has not contributed yet may still break a tie, but some never do.
        num_voters = len(sizes) if len(self._medians) < WINDOW else len(latest)
        is_tied = bool(normal) and 2 * (len(latest) - len(normal)) >= num_voters
        excluded = set()
        for peer, size in sizes.items():
            if size >= limit:
                is_disputed = is_tied and size < math.inf and not self.is_quarantined(peer)
                if not is_disputed:
                    excluded.add(peer)
                if has_majority or is_tied:
                    self._strike(peer, round, size, tuple(normal[:MAX_OPPONENTS]) if is_disputed else ())
            elif size and (suspect := self._suspects.get(peer)):
                suspect.num_normal += 1
                if suspect.num_normal >= PROBATION:
                    self.clear(peer)
        return excluded | set(filter(self.is_quarantined, sizes))

    @property
    def history(self) -> tuple[float, float]:
        """The arguments of `inherit`."""
        return self.reference, self._peak

    def inherit(self, reference: float, peak: float) -> None:
        """Adopt the usual sizes that another peer, or an earlier process, has observed."""
        self._medians.append(reference)
        self._peak = max(self._peak, peak)

    def clear(self, peer: int) -> None:
        """Forget the outliers of a peer, for instance because a new process has taken its slot."""
        self._suspects.pop(peer, None)
        self.verdicts.pop(peer, None)

    def _strike(self, peer: int, round: int, size: float, opponents: tuple[int, ...]) -> None:
        suspect = self._suspects.setdefault(peer, _Suspect(round))
        suspect.num_normal = 0
        suspect.strikes += STRIKES if STRIKES * self.limit <= size < math.inf else 1
        before = self.verdicts.get(peer)
        if suspect.strikes >= STRIKES and (before is None or (before.opponents and not opponents)):
            reason, ratio = (self.reason, size / self.reference) if size < math.inf else ("nonfinite", 0.0)
            self.verdicts[peer] = Anomaly(peer, reason, ratio, suspect.since, opponents)
