"""Detects slow links. The leader requests one probe at a time, in rounds of three: empty, large, empty.

CPU contention also delays probes. A round therefore counts as slow only after subtracting the time that both daemons waited for a core. A
single fast round proves that the link is fast.
"""

import math
from collections.abc import Iterable
from typing import Final

from grapevine.scripts.forward.protocol.messages import ProbeRequest

#: The size of a large probe, and the number of messages that carry it.
PROBE_BYTES, NUM_PARTS = 1 << 20, 8
#: A link is slow below this many bytes per second. 1 Gbit/s is slow, and 2.5 Gbit/s is not.
SLOW_RATE: Final = 160e6
#: A link counts as slow after this many slow rounds.
NUM_SLOW: Final = 3
#: Planning waits for at most MAX_ROUNDS rounds. An unanswered probe blocks those of other links for at most MAX_SECONDS.
MAX_ROUNDS: Final = 8
MAX_SECONDS: Final = 2.0
#: A link that was never fast is probed again after this multiple of a large probe's duration.
PAUSE: Final = 500


class _Link:
    """The measurements of one link.

    Attributes:
        asked_at: When the pending probe was requested; None if there is none.
        probes: For each probe of the current round, its round-trip time and the daemons' total CPU wait.
    """

    def __init__(self) -> None:
        self.asked_at: float | None = None
        self.probes: list[tuple[float, float]] = []
        self._empty = self._large = math.inf  # the shortest round trips
        self._num_rounds = self._num_slow = 0
        self._ended_at = 0.0

    @property
    def _is_fast(self) -> bool:
        return self._num_rounds > 0 and (self._large - self._empty) * SLOW_RATE < PROBE_BYTES

    @property
    def is_known(self) -> bool:
        """Whether enough rounds were measured to plan with this link."""
        is_clear = self._num_slow >= NUM_SLOW or (self._is_fast and self._num_rounds >= NUM_SLOW)
        return is_clear or self._num_rounds >= MAX_ROUNDS

    @property
    def rate(self) -> float:
        """The bandwidth in bytes per second; infinite unless the link is known to be slow."""
        return math.inf if self._is_fast or self._num_slow < NUM_SLOW else PROBE_BYTES / (self._large - self._empty)

    def add(self, seconds: float, waited: float, now: float) -> None:
        """Record a probe, and evaluate the round if it is complete."""
        self.probes.append((seconds, waited))
        self.asked_at = None
        self._ended_at = now
        if len(self.probes) == 3:
            ((first, before), (large, _), (last, after)) = self.probes
            self.probes = []
            self._empty = min(self._empty, first, last)
            self._large = min(self._large, large)
            self._num_rounds += 1
            cpu_wait = abs(after - before)
            transfer_seconds = large - self._empty - cpu_wait
            if transfer_seconds * SLOW_RATE > PROBE_BYTES:
                self._num_slow += 1

    def is_due(self, now: float) -> bool:
        """Return whether the link needs another probe now."""
        is_old = not self._is_fast and now > self._ended_at + PAUSE * self._large
        return self.asked_at is None and (bool(self.probes) or not self.is_known or is_old)


class LinkProber:
    """Schedules the leader's probes, and estimates the bandwidth of its links."""

    def __init__(self) -> None:
        self._links: dict[int, _Link] = {}

    def watch(self, peers: Iterable[int]) -> None:
        """Measure the links to these peers."""
        for peer in peers:
            self._links.setdefault(peer, _Link())

    def forget(self, peer: int) -> None:
        self._links.pop(peer, None)

    def request(self, now: float) -> tuple[int, ProbeRequest] | None:
        """Return the next request and its receiver, if one is due."""
        if any(each.asked_at is not None and now < each.asked_at + MAX_SECONDS for each in self._links.values()):
            return None
        for peer, link in self._links.items():
            if link.is_due(now):
                link.asked_at = now
                return peer, ProbeRequest(is_large=len(link.probes) == 1)
        return None

    def add(self, peer: int, waited: float, now: float) -> None:
        """Record a completed probe. `waited` is the total time that both daemons have waited for a CPU core."""
        if (link := self._links.get(peer)) is not None and link.asked_at is not None:
            link.add(now - link.asked_at, waited, now)

    def is_pending(self, peer: int) -> bool:
        return peer in self._links and not self._links[peer].is_known

    def rate(self, peers: Iterable[int]) -> float:
        """Return the bytes per second of the slowest link to these peers; infinite if none is known to be slow."""
        return min((link.rate for link in map(self._links.get, peers) if link), default=math.inf)
