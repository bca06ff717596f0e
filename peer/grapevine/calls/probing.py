"""Measures whether the link to another host is slow. The leader asks for one probe at a time, in turn an empty and a large one.

Only the shortest round trip of each size counts. Busy cores delay some probes, but a slow link delays all large ones."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from grapevine.calls.messages import Measure

PROBE_BYTES: Final = 1 << 19
#: A link is slow below so many bytes per second. 1 Gbit/s is slow, and 2.5 Gbit/s is not.
SLOW_RATE: Final = 160e6
#: One fast probe ends a measurement. So do so many large probes, or a few best ones that have taken the same time up to this fraction.
MAX_PROBES, FEW_PROBES, SPREAD = 40, 4, 0.03
#: It also ends if its probes have taken so many seconds. After that time, the other links no longer wait for a probe.
MAX_SECONDS: Final = 2.0
#: A slow link gets a further probe after so many times the duration of one.
PAUSE: Final = 500


class _Link:
    """empty: the shortest round trip without bytes. best: the shortest ones of large probes."""

    def __init__(self) -> None:
        self.empty, self.best = math.inf, list[float]()
        self.count, self.seconds, self.ended_at = 0, 0.0, 0.0
        self.asked_at: float | None = None
        self.is_known = False

    @property
    def rate(self) -> float:
        seconds = self.best[0] - self.empty if self.best else 0.0
        return PROBE_BYTES / seconds if seconds * SLOW_RATE > PROBE_BYTES else math.inf

    def add(self, seconds: float, now: float) -> None:
        self.count, self.seconds, self.ended_at, self.asked_at = self.count + 1, self.seconds + seconds, now, None
        if self.count % 2:
            self.empty = min(self.empty, seconds)
            return
        best = self.best = sorted([*self.best, seconds])[:FEW_PROBES]
        is_repeated = len(best) == FEW_PROBES and best[-1] - best[0] < SPREAD * (best[0] - self.empty)
        self.is_known |= best[0] * SLOW_RATE < PROBE_BYTES
        self.is_known |= is_repeated or self.count >= 2 * MAX_PROBES or (len(best) > 1 and self.seconds > MAX_SECONDS)

    def is_due(self, now: float) -> bool:
        if self.asked_at is not None:
            return False
        if not self.is_known or self.count % 2:
            return True
        return self.rate < math.inf and now > self.ended_at + PAUSE * self.best[0]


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
                return machine, Measure(is_large=bool(link.count % 2))
        return None

    def add(self, machine: int, now: float) -> None:
        """Handle a probe."""
        if (link := self._links.get(machine)) is not None and link.asked_at is not None:
            link.add(now - link.asked_at, now)

    def is_pending(self, machine: int) -> bool:
        return machine in self._links and not self._links[machine].is_known

    def rate(self, machines: Iterable[int]) -> float:
        """Return the bytes per second of the slowest link to these machines. Infinite: none is known to be slow."""
        return min((link.rate for link in map(self._links.get, machines) if link and link.is_known), default=math.inf)
