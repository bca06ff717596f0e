"""Measures the link from a peer to the leader, with a burst of probes before its `Join`.

With a large model, a single all-reduce over a slow link can cost more than sharding saves.
"""

import math
from itertools import pairwise
from statistics import median
from typing import Final

import torch

from grapevine.balancing.links import MIN_PROBED
from grapevine.shared_batch.messages import Join, Probe

#: A link is slow below this many bytes per second.
SLOW_BYTES: Final = 60e6
#: A burst has NUM_PROBES messages of PROBE_ELEMENTS elements. Their size doubles after each idle period, up to MAX_PROBE_ELEMENTS, because
#: a high-latency connection takes time to reach its full bandwidth.
NUM_PROBES: Final = 13
PROBE_ELEMENTS: Final = 1 << 15
MAX_PROBE_ELEMENTS: Final = 1 << 17
#: This many of these messages give one measurement.
PROBES_OF_RATE: Final = 4


class Bursts:
    """Creates the bandwidth probes that a peer sends to the leader."""

    def __init__(self) -> None:
        self._num_elements = PROBE_ELEMENTS
        self._is_due = True

    def repeat(self) -> None:
        """Probe before the next `Join`, because the leader is new or an idle period is over."""
        self._is_due = True

    def enlarge(self) -> None:
        self._num_elements = min(2 * self._num_elements, MAX_PROBE_ELEMENTS)

    def take(self, join: Join) -> list[Probe]:
        """Return the probes to send before this message."""
        if not self._is_due or join.num_elements * join.shrinkage < MIN_PROBED:
            return []
        self._is_due, useless = False, torch.zeros(self._num_elements, device="cpu")
        return [Probe(num_left, useless) for num_left in reversed(range(NUM_PROBES))]


class Links:
    """Measures how fast the leader receives bytes from each peer."""

    def __init__(self) -> None:
        self._num_bytes = 0  # from all peers, because they may share the link of the leader
        self._marks: dict[int, list[tuple[float, int]]] = {}
        self._rates: dict[int, float] = {}

    def add(self, peer: int, num_bytes: int, num_left: int, now: float) -> None:
        """Record a `Probe`. The result is the median of several measurements, because a busy process delays some messages."""
        self._num_bytes += num_bytes
        if num_left == NUM_PROBES - 1:
            self._marks[peer] = []
        if peer in self._marks and not num_left % PROBES_OF_RATE:
            marks = self._marks[peer] = [*self._marks[peer][-NUM_PROBES:], (now, self._num_bytes)]
            if not num_left:
                rates = (max(new - old, 1) / max(end - start, 1e-6) for (start, old), (end, new) in pairwise(marks))
                self._rates[peer] = median(rates)

    def rate(self, peer: int) -> float:
        """Return the bytes per second of the link to a peer. Infinite: it is not measured."""
        return self._rates.get(peer, math.inf)

    def seconds(self, peer: int, num_elements: int) -> float:
        """Return how long the peer needs at least to send a gradient quantized to int8. 0: its link is not known to be slow."""
        rate = self.rate(peer)
        return num_elements / rate if rate < SLOW_BYTES else 0.0

    def forget(self, peer: int) -> None:
        self._rates.pop(peer, None)
