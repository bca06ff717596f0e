"""Detects outliers by the sizes of the peers' contributions, and quarantines a peer whose contributions stay large.

The cause may be a fault or unusual data. So an outlier is scaled down to the usual size (deferral.py), and the model still learns from it.

The reference is the largest median of the last WINDOW rounds. With non-IID data, a healthy contribution can be 30 times as large. So a
contribution between the warning level and the limit is only reported, as a "large" one. Near convergence, one hard sample exceeds the
reference by far, so a size that was usual earlier in the run is always normal.

A minority can't raise a median. So the limit does not grow, however long a fault lasts.

A schedule can raise the sizes of all peers, and the fastest peer gets there first. So its outliers are scaled down at once, but a verdict
waits until the others have reached the same point.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from grapevine.members.anomaly import MAX_OPPONENTS, Anomaly

WINDOW: Final = 50
#: An outlier exceeds both this multiple of the reference, and PEAK_MULTIPLE times the largest median of the run.
MULTIPLE: Final = 100.0
PEAK_MULTIPLE: Final = 4.0
#: Likewise for the warning level. Smaller contributions are normal.
WARNING_MULTIPLE: Final = 10.0
#: A peer is quarantined after this many outliers in a row.
STREAK: Final = 5
#: A quarantine ends with normal contributions in a row: half as many as its longest streak of outliers, within these bounds. A faulty peer
#: has more and more harmless batches while the model improves. A dispute needs the maximum.
RECOVERY: Final = 3
MAX_RECOVERY: Final = 20
#: A smaller gradient norm counts as this one. If a run starts from a converged model, no earlier size explains its hard batches.
SMALL_GRADIENT: Final = 0.5


@dataclass(slots=True)
class _Suspect:
    since: int
    warning_level: float  # at that time
    strikes: int = 0
    num_normal: int = 0
    recovery: int = 1  # the `num_normal` that clears it
    compared: set[int] = field(default_factory=set)  # the peers that have contributed since its first outlier


class Quarantine:
    """Judges the contributions of each round. Peers that observe the same sizes reach the same verdicts.

    Args:
        reason: What the sizes measure: "gradient" or "update"; or "buffers" or "statistics", for the square root of the buffers' change.

    Attributes:
        multiple: The multiple of the reference that an outlier exceeds.
        verdicts: The quarantined and the disputed peers.
    """

    def __init__(self, reason: str) -> None:
        self.reason = reason
        self.multiple = math.sqrt(MULTIPLE) if reason in ("buffers", "statistics") else MULTIPLE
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
        return self._level(self.multiple)

    @property
    def warning_level(self) -> float:
        """The size above which a contribution is large."""
        return self._level(WARNING_MULTIPLE)

    def _level(self, multiple: float) -> float:
        return max(multiple * reference, PEAK_MULTIPLE * self._peak) if (reference := self.reference) else math.inf

    def excess(self, size: float) -> float:
        """Return a large, finite size as a multiple of the usual one, and 0 for any other size."""
        return size / self.reference if self.warning_level <= size < math.inf else 0.0

    def factor(self, size: float) -> float:
        """Return the factor that scales a contribution down to the usual size."""
        return self.reference / size if size > self.reference else 1.0

    def is_suspect(self, peer: int) -> bool:
        return peer in self._suspects

    def is_quarantined(self, peer: int) -> bool:
        return peer in self.verdicts and self.verdicts[peer].is_quarantined

    def observe(self, round: int, sizes: Mapping[int, float], behind: Collection[int] = ()) -> set[int]:
        """Update the verdicts, and return the peers whose contributions must not exceed the usual size in this round.

        Args:
            sizes: The norm of the contribution of each live peer, also of those in quarantine; 0 if it has none in this round.
            behind: The peers whose sizes are from an earlier point of the training than the outliers.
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
        limited, current = set(), {j for j in normal if sizes[j] and j not in behind}
        for suspect in self._suspects.values():
            suspect.compared |= current
        for peer, size in sizes.items():
            if size >= limit:
                is_disputed = is_tied and size < math.inf and not self.is_quarantined(peer)
                if not is_disputed:
                    limited.add(peer)
                if has_majority or is_tied:
                    self._suspects.setdefault(peer, _Suspect(round, self.warning_level, compared={*current}))
                    self._strike(peer, size, normal, is_disputed=is_disputed)
            elif size and peer in self._suspects:
                suspect, is_normal = self._suspects[peer], size < self._limit_to_return(peer)
                suspect.num_normal = suspect.num_normal + 1 if is_normal else 0
                if suspect.num_normal >= suspect.recovery:
                    self.clear(peer)
        return limited | set(filter(self.is_quarantined, sizes))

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

    def _limit_to_return(self, peer: int) -> float:
        """Return the size that clears a suspect. A verdict needs normal sizes to end, because a fault also has some below the limit."""
        if self.is_quarantined(peer):  # a decaying learning rate brings even faulty updates below the peak
            return (
                WARNING_MULTIPLE * self.reference if self.reason == "update" and self.reference else self.warning_level
            )
        # A disputed peer damages the model, which raises the sizes of the others.
        return self._suspects[peer].warning_level if peer in self.verdicts else self.limit

    def _strike(self, peer: int, size: float, normal: list[int], *, is_disputed: bool) -> None:
        suspect, opponents = self._suspects[peer], tuple(normal[:MAX_OPPONENTS]) if is_disputed else ()
        if suspect.num_normal and not is_disputed:
            suspect.strikes = 0
        suspect.num_normal = 0
        suspect.strikes += 1
        before = self.verdicts.get(peer)
        is_compared = 2 * len(suspect.compared.intersection(normal)) >= len(normal)
        needed = STREAK
        if not is_compared:
            needed *= WINDOW  # the others may never get there
        elif is_disputed:
            needed = 1  # a disputed outlier enters the model, and the damage hides the next ones
        if suspect.strikes >= needed and (before is None or (before.opponents and not opponents)):
            reason, ratio = (self.reason, size / self.reference) if size < math.inf else ("nonfinite", 0.0)
            self.verdicts[peer] = Anomaly(peer, reason, ratio, suspect.since, opponents)
        if self.is_quarantined(peer):
            suspect.recovery = min(max(suspect.recovery, RECOVERY, suspect.strikes // 2), MAX_RECOVERY)
        elif is_disputed:
            suspect.recovery = MAX_RECOVERY
