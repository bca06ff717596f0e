"""Detects outliers by the sizes of the peers' contributions, and quarantines a peer whose contributions stay large.

The cause may be a fault or unusual data. So an outlier is scaled down to the usual size (deferral.py), and the model still learns from it.

The reference is the largest median of the last WINDOW rounds. With non-IID data, a healthy contribution can be 30 times as large. So a
contribution between the warning level and the limit is only reported, as a "large" one. Near convergence, one hard sample exceeds the
reference by far, so a size that was usual earlier in the run is always normal.

Below the limit, the loss of a contribution decides (shortening.py). One that is large and mostly unjustified counts as an outlier too.

A minority can't raise a median, but its damage can. So the levels of a peer with a verdict stay as they were before its first outlier. They
also do for its probation after a quarantine, in which a single outlier brings the verdict back.

A schedule can raise the sizes of all peers, and the fastest peer gets there first. So its outliers are scaled down at once, but a verdict
waits until the others have reached the same point.
"""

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
#: Up to this multiple of the usual size, a contribution needs no justification.
UNQUESTIONED: Final = 3.0
#: A contribution above WARNING_MULTIPLE is an outlier if its loss justifies less than this share of it.
MIN_SHARE: Final = 0.25
#: A peer is quarantined after this many outliers in a row.
STREAK: Final = 5
#: A quarantine ends with normal contributions in a row: half as many as its longest streak of outliers, within these bounds. A faulty peer
#: has more and more harmless batches while the model improves. A dispute needs the maximum.
RECOVERY: Final = 3
MAX_RECOVERY: Final = 20
#: The number of contributions for which a released peer is on probation.
PROBATION: Final = 200
#: A smaller gradient norm counts as this one. If a run starts from a converged model, no earlier size explains its hard batches.
SMALL_GRADIENT: Final = 0.5


@dataclass(slots=True)
class _Suspect:
    since: int
    reference: float  # at that time
    peak: float
    strikes: int = 0
    num_normal: int = 0
    recovery: int = 1  # the `num_normal` that clears it
    probation: int = 0  # the contributions that are left of it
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
        return self._level(self.multiple, self.reference, self._peak)

    @property
    def warning_level(self) -> float:
        """The size above which a contribution is large."""
        return self._level(WARNING_MULTIPLE, self.reference, self._peak)

    def _level(self, multiple: float, reference: float, peak: float) -> float:
        """Return a level. The others' current sizes stay below it, because a schedule may have raised them since `reference`."""
        if not reference:
            return math.inf
        return max(multiple * reference, PEAK_MULTIPLE * peak, UNQUESTIONED * self._medians[-1])

    def _usual(self, peer: int | None) -> tuple[float, float]:
        """Return the reference and the peak with which to compare a peer's contributions."""
        suspect = None if peer is None else self._suspects.get(peer)
        if suspect is None or not (peer in self.verdicts or suspect.probation):
            return self.reference, self._peak
        return min(suspect.reference or math.inf, self.reference), min(suspect.peak or math.inf, self._peak)

    def limit_of(self, peer: int, share: float = math.inf) -> float:
        """Return the limit for one contribution of a peer, of which its loss justifies `share`."""
        reference, peak = self._usual(peer)
        if share < MIN_SHARE:
            return self._level(min(self.multiple, WARNING_MULTIPLE), reference, 0.0)
        return self._level(self.multiple, reference, peak)

    def is_questioned(self, size: float, peer: int | None = None) -> bool:
        """Return whether the loss of a contribution must justify its size."""
        return size > self._level(UNQUESTIONED, self._usual(peer)[0], 0.0)

    def excess(self, size: float) -> float:
        """Return a large, finite size as a multiple of the usual one, and 0 for any other size."""
        return size / self.reference if self.warning_level <= size < math.inf else 0.0

    def factor(self, size: float, peer: int | None = None) -> float:
        """Return the factor that scales a contribution down to the usual size."""
        usual = max(self._usual(peer)[0], self._medians[-1]) if self._medians else 0.0
        return usual / size if size > usual else 1.0

    def shortening(self, size: float, share: float, peer: int | None = None) -> float:
        """Return the factor for a contribution of which its loss justifies `share`."""
        return min(max(self.factor(size, peer), share), 1.0) if self.is_questioned(size, peer) else 1.0

    def is_suspect(self, peer: int) -> bool:
        return peer in self._suspects and self._suspects[peer].strikes > 0

    def is_quarantined(self, peer: int) -> bool:
        return peer in self.verdicts and self.verdicts[peer].is_quarantined

    def observe(
        self,
        round: int,
        sizes: Mapping[int, float],
        behind: Collection[int] = (),
        shares: Mapping[int, float] | None = None,
    ) -> set[int]:
        """Update the verdicts, and return the peers whose contributions must not exceed the usual size in this round.

        Args:
            sizes: The norm of the contribution of each live peer, also of those in quarantine; 0 if it has none in this round.
            behind: The peers whose sizes are from an earlier point of the training than the outliers.
            shares: How much of each contribution its loss justifies, if that is known.
        """
        sizes = {peer: math.inf if math.isnan(size) else size for peer, size in sizes.items()}
        latest = self._latest = {j: known for j, size in sizes.items() if (known := size or self._latest.get(j))}
        trusted = [j for j in latest if latest[j] < math.inf and not self.is_quarantined(j)]
        if 2 * len(latest) > len(sizes) and 2 * len(trusted) >= len(latest):
            median = min(median_low(latest.values()), max(latest[j] for j in trusted))
            self._medians.append(median)
            self._peak = max(self._peak, median)
        limit, shares = self.limit, shares or {}
        limits = {j: self.limit_of(j, shares.get(j, math.inf)) for j in (*self._suspects, *shares)}
        normal = sorted(j for j in latest if latest[j] < limits.get(j, limit))
        has_majority = 2 * len(normal) > len(latest)
        # A peer that has not contributed yet may still break a tie, but some never do.
        num_voters = len(sizes) if len(self._medians) < WINDOW else len(latest)
        is_tied = bool(normal) and 2 * (len(latest) - len(normal)) >= num_voters
        limited, current = set(), {j for j in normal if sizes[j] and j not in behind}
        for suspect in self._suspects.values():
            suspect.compared |= current
        for peer, size in sizes.items():
            if size >= limits.get(peer, limit):
                is_disputed = is_tied and size < math.inf and not self.is_quarantined(peer)
                is_extreme = size >= self.limit_of(peer)  # otherwise its shortening is enough
                if is_extreme and not is_disputed:
                    limited.add(peer)
                if has_majority or (is_tied and is_extreme):
                    self._suspects.setdefault(peer, _Suspect(round, self.reference, self._peak, compared={*current}))
                    self._strike(peer, size, normal, is_disputed=is_disputed)
            elif size and peer in self._suspects:
                self._recover(peer, size, round)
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

    def _recover(self, peer: int, size: float, round: int) -> None:
        """Count a contribution that is no outlier. A verdict needs normal sizes to end, because a fault also has some below the limit."""
        suspect, (reference, peak) = self._suspects[peer], self._usual(peer)
        if self.is_quarantined(peer) and self.reason == "update":
            peak = 0.0  # a decaying learning rate brings even faulty updates below it
        if self.is_quarantined(peer):
            is_normal = size < self._level(WARNING_MULTIPLE, reference, peak)
        else:  # a disputed peer keeps damaging the model, so the current sizes of the others mean nothing
            is_normal = peer not in self.verdicts or size < max(WARNING_MULTIPLE * reference, PEAK_MULTIPLE * peak)
        suspect.num_normal = suspect.num_normal + 1 if is_normal else 0
        if suspect.num_normal < suspect.recovery:
            return
        probation = PROBATION if self.is_quarantined(peer) else suspect.probation - 1
        self.clear(peer)
        if probation > 0:
            self._suspects[peer] = _Suspect(round, suspect.reference, suspect.peak, probation=probation)

    def _strike(self, peer: int, size: float, normal: list[int], *, is_disputed: bool) -> None:
        suspect, opponents = self._suspects[peer], tuple(normal[:MAX_OPPONENTS]) if is_disputed else ()
        if suspect.num_normal and not is_disputed:
            suspect.strikes = 0
        suspect.num_normal = 0
        suspect.strikes += 1
        before = self.verdicts.get(peer)
        is_compared = 2 * len(suspect.compared.intersection(normal)) >= len(normal)
        needed = STREAK
        if suspect.probation:
            needed = 1
        elif not is_compared:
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
