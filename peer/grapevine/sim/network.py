"""The network model of the simulator. It computes at which virtual time a message arrives.

Peer i sends a message of s bytes to peer j at time t. It arrives at the time `arrive`:

    start  = max(t, when i's uplink is free)             one uplink per peer, first in, first out
    sent   = start + s / bandwidth
    arrive = sent + latency_ij + Exp(jitter) + losses    Exp(jitter): a random delay with this mean

- Order: from i to j, there is one stream for control messages and one for vectors. A message never arrives before an earlier one of the
  same stream.
- The non-blocking exchanges of a round share the uplink equally, instead of one after the other.
- Control messages count as empty, so they take only the latency.
- Packet loss: if a fraction p of the packets is lost, the rate is at most MSS / (RTT sqrt(2 p / 3)) (Mathis, Semke, Mahdavi, Ott 1997). MSS
  is the size of a packet, and RTT the round-trip time. With probability p, a message also waits for a retransmission, max(0.2 s, 2 RTT).
- One host for all peers: with the setting `cores`, the peers share the cores of one host. Each vector that arrives then occupies a
  core for `message_seconds`.
- Interruptions of the network: a short one only delays the messages until its end. A longer one is detected by keepalive messages. Then
  both ends close the connection, and the messages on the way are lost.
"""

import heapq
import math
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from grapevine.options.scenario import Network, Partition, latencies
from grapevine_topology.randomness import stable_seed

SEGMENT_BYTES: Final = 1448
RETRANSMIT_SECONDS: Final = 0.2
KEEPALIVE_SECONDS: Final = 3.0
"""Seconds until two peers notice that the network between them is interrupted: 2 s without data, then 1 s without an answer."""
RECONNECT_SECONDS: Final = 0.1
"""Seconds from the end of an interruption that the peers have noticed until they are connected again."""


class NetworkModel:
    """Computes when messages arrive; a lost one arrives at infinity. The same calls in the same order give the same times."""

    def __init__(self, network: Network, num_peers: int, partitions: Sequence[Partition] = (), seed: int = 0) -> None:
        self._network = network
        self._matrix: NDArray[np.float64] | None = latencies(network, num_peers) if network.matrix else None
        self._partitions = [(frozenset(part.peers), part.at, part.until) for part in partitions]
        self._uplink_free = [0.0] * num_peers
        self._last: dict[tuple[int, int, bool], float] = {}
        self._cores = [0.0] * network.cores
        self._rng = np.random.Generator(np.random.PCG64(stable_seed(seed, "network")))
        self.may_be_instant = network.latency == 0 or self._matrix is not None  # whether a message may take no time
        self._has_constant_latency = not (network.jitter or network.loss or partitions or network.matrix)
        self._only_latency = self._has_constant_latency and network.bandwidth == math.inf and not self._cores

    def latency(self, sender: int, receiver: int) -> float:
        """Return how many seconds a message needs from the sender to the receiver, apart from its size."""
        return self._network.latency if self._matrix is None else float(self._matrix[sender, receiver])

    def control_arrival(self, sender: int, receiver: int, now: float) -> float:
        if self._has_constant_latency:
            return now + self._network.latency
        return self._arrive(sender, receiver, now, now, is_control=True)

    def vector_arrival(self, sender: int, receiver: int, num_bytes: int, now: float) -> float:
        if self._only_latency:
            return now + self._network.latency
        rate, sent = self._network.bandwidth, now
        if loss := self._network.loss:
            rtt = max(self.round_trip(sender, receiver), 1e-6)
            rate = min(rate, SEGMENT_BYTES / (rtt * math.sqrt(2 * loss / 3)))
        if rate < math.inf:
            sent = self._uplink_free[sender] = max(now, self._uplink_free[sender]) + num_bytes / rate
        arrived = (
            sent + self._network.latency
            if self._has_constant_latency
            else self._arrive(sender, receiver, now, sent, is_control=False)
        )
        if self._cores and arrived < math.inf:
            arrived = max(arrived, heapq.heappop(self._cores)) + self._network.message_seconds
            heapq.heappush(self._cores, arrived)
        return arrived

    def uplink_seconds(self, num_bytes: int) -> float:
        return num_bytes / self._network.bandwidth

    def cuts(self) -> list[tuple[float, float, list[tuple[int, int]]]]:
        """Return the interruptions in which connections break: (when they break, when they work again, the separated pairs i < j)."""
        noticed = []
        for inside, at, until in self._partitions:
            if until - at > KEEPALIVE_SECONDS:
                outside = [j for j in range(len(self._uplink_free)) if j not in inside]
                pairs = [(min(i, j), max(i, j)) for i in sorted(inside) for j in outside]
                noticed.append((at + KEEPALIVE_SECONDS, until + RECONNECT_SECONDS, pairs))
        return noticed

    def round_trip(self, sender: int, receiver: int) -> float:
        return self.latency(sender, receiver) + self.latency(receiver, sender)

    def _arrive(self, sender: int, receiver: int, now: float, transmitted: float, *, is_control: bool) -> float:
        """Return the arrival time of a message.

        Args:
            now: When the message is sent.
            transmitted: When its last byte leaves the sender.
        """
        arrived = transmitted + self.latency(sender, receiver)
        if self._network.jitter:
            arrived += self._rng.exponential(self._network.jitter)
        if self._network.loss and self._rng.random() < self._network.loss:
            arrived += max(RETRANSMIT_SECONDS, 2 * self.round_trip(sender, receiver))
        for inside, at, until in self._partitions:
            if (sender in inside) != (receiver in inside) and now < until and arrived > at:
                if until - at > KEEPALIVE_SECONDS:
                    return math.inf
                arrived = max(arrived, until + self.latency(sender, receiver))
        stream = (sender, receiver, is_control)
        arrived = self._last[stream] = max(arrived, self._last.get(stream, 0.0))
        return arrived
