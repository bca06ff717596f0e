"""Measures whether a link is slow. The leader asks for one probe at a time. A round has a large one between two empty ones.

Busy cores delay probes too. So a round only speaks for a slow link if it is still slow without the time for which both daemons have
waited for a core. One fast round shows that the link is fast."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from grapevine.protocols.shared_calls.messages import Measure

#: A large probe has so many bytes, in so many messages.
PROBE_BYTES, NUM_PARTS = 1 << 20, 8
#: A link is slow below so many bytes per second. 1 Gbit/s is slow, and 2.5 Gbit/s is not.
SLOW_RATE: Final = 160e6
#: So many rounds must speak for a slow link.
NUM_SLOW: Final = 3
#: The plan waits for at most so many rounds. The other links wait so many seconds for a probe.
MAX_ROUNDS: Final = 8
MAX_SECONDS: Final = 2.0
#: Until a link has been fast, it gets a further round after so many times the duration of one.
PAUSE: Final = 500


class _Link:
    """asked_at: when the open probe was requested. probes: the round trips of the present round, each with `waited`."""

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
        is_clear = self._num_slow >= NUM_SLOW or (self._is_fast and self._num_rounds >= NUM_SLOW)
        return is_clear or self._num_rounds >= MAX_ROUNDS

    @property
    def rate(self) -> float:
        return math.inf if self._is_fast or self._num_slow < NUM_SLOW else PROBE_BYTES / (self._large - self._empty)

    def add(self, seconds: float, waited: float, now: float) -> None:
        self.probes.append((seconds, waited))
        self.asked_at, self._ended_at = None, now
        if len(self.probes) == 3:
            ((first, before), (large, _), (last, after)), self.probes = self.probes, []
            self._empty, self._large = min(self._empty, first, last), min(self._large, large)
            self._num_rounds += 1
            self._num_slow += (large - self._empty - abs(after - before)) * SLOW_RATE > PROBE_BYTES

    def is_due(self, now: float) -> bool:
        is_old = not self._is_fast and now > self._ended_at + PAUSE * self._large
        return self.asked_at is None and (bool(self.probes) or not self.is_known or is_old)


class Probing:
    def __init__(self) -> None:
        self._links: dict[int, _Link] = {}

    def watch(self, machines: Iterable[int]) -> None:
        """Measure the links to these machines."""
        for machine in machines:
            self._links.setdefault(machine, _Link())

    def forget(self, machine: int) -> None:
        self._links.pop(machine, None)

    def request(self, now: float) -> tuple[int, Measure] | None:
        """Return the next request and its receiver, if one is due."""
        if any(each.asked_at is not None and now < each.asked_at + MAX_SECONDS for each in self._links.values()):
            return None
        for machine, link in self._links.items():
            if link.is_due(now):
                link.asked_at = now
                return machine, Measure(is_large=len(link.probes) == 1)
        return None

    def add(self, machine: int, waited: float, now: float) -> None:
        """Handle the end of a probe. waited: how long both daemons have waited for a core so far."""
        if (link := self._links.get(machine)) is not None and link.asked_at is not None:
            link.add(now - link.asked_at, waited, now)

    def is_pending(self, machine: int) -> bool:
        return machine in self._links and not self._links[machine].is_known

    def rate(self, machines: Iterable[int]) -> float:
        """Return the bytes per second of the slowest link to these machines. Infinite: none is known to be slow."""
        return min((link.rate for link in map(self._links.get, machines) if link), default=math.inf)
