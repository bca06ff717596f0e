"""The model of a link, and the rule for waiting that follows from it.

    seconds of an exchange = round trip + delay of the host + bytes / bandwidth

The round trip comes from the transport's pings, and the bandwidth from the latest exchanges. It is that of one edge, while the peer's
other edges use the same uplink. A busy host delays each exchange, whatever its size. If that counted as a low bandwidth, ever smaller
slices would confirm it. So the delay is estimated from the lag of the event loop.

An exchange is *short* if the model expects its end within `short_seconds` after the computation. A round waits only for short exchanges.
All others overlap the computation of later rounds, as does a short one that jitter or a late neighbour delays beyond `longest_wait`.
"""

import math
from collections import deque
from typing import Final

#: An exchange is short up to this fraction of a step, or up to these seconds. So tiny steps stay synchronous on a fast network.
SHORT_FRACTION: Final = 0.08
SHORT_SECONDS: Final = 0.01
#: A wait ends after this multiple of that time.
PATIENCE: Final = 3
#: An exchange waits about this many times for an event loop.
HOPS: Final = 8
#: A rate is estimated from this many measurements.
WINDOW: Final = 5
#: What limits an edge is decided by the majority of this many exchanges.
VERDICT_EXCHANGES: Final = 32


def short_seconds(step_seconds: float) -> float:
    return max(SHORT_FRACTION * step_seconds, SHORT_SECONDS)


def longest_wait(step_seconds: float) -> float:
    return PATIENCE * short_seconds(step_seconds)


class Rate:
    """Estimates how much a link or a CPU handles per second.

    The best recent measurement counts, because a busy host or a late neighbour only adds delays. Much smaller sizes than the largest are
    ignored, because a rate limiter lets them pass at once.
    """

    def __init__(self) -> None:
        self._recent: deque[tuple[float, float]] = deque(maxlen=WINDOW)

    def observe(self, size: float, seconds: float) -> None:
        if size > 0:
            self._recent.append((size, size / seconds if seconds > 0 else math.inf))

    @property
    def per_second(self) -> float:
        """Infinite before the first measurement."""
        largest = self.largest
        return max((rate for size, rate in self._recent if 2 * size >= largest), default=math.inf)

    @property
    def largest(self) -> float:
        """The largest size of the recent measurements, or 0."""
        return max((size for size, _ in self._recent), default=0.0)


class LinkModel:
    """Predicts the duration of an exchange with one neighbour.

    Attributes:
        round_trip: The seconds of a ping on the idle link.
        loop_lag: By how many seconds this peer's event loop is usually late.
        is_loopback: Whether both peers are on one host, without an emulated network.
        bandwidth: In bytes.
        best_bandwidth: The highest one that any of the largest exchanges has ever had.
    """

    def __init__(self) -> None:
        self.round_trip = self.loop_lag = self.best_bandwidth = 0.0
        self.is_loopback = False
        self.bandwidth = Rate()
        self._delays: deque[float] = deque(maxlen=WINDOW)
        self._most_bytes = 0

    def observe(self, num_bytes: int, seconds: float) -> None:
        """Record a completed exchange."""
        if num_bytes > 0:
            self._delays.append(min(HOPS * self.loop_lag, max(seconds - self.round_trip, 0.0)))
            self.bandwidth.observe(num_bytes, seconds - self.round_trip - self._delays[-1])
            self._most_bytes = max(self._most_bytes, num_bytes)
            if 2 * num_bytes >= self._most_bytes:
                self.best_bandwidth = max(self.best_bandwidth, num_bytes / max(seconds - self.round_trip / 2, 1e-9))

    @property
    def delay(self) -> float:
        """The seconds of an empty exchange."""
        return self.round_trip + min(self._delays, default=0.0)

    def seconds(self, num_bytes: float) -> float:
        return self.delay + num_bytes / self.bandwidth.per_second

    @property
    def limit(self) -> str:
        """What takes the most time in the recent exchanges: "bandwidth", "latency" or "host"."""
        if self.is_loopback:
            return "host"
        if self.seconds(self.bandwidth.largest) >= 2 * self.delay:
            return "bandwidth"
        return "latency" if self.delay < 2 * self.round_trip else "host"
