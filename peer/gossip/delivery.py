"""Which lost messages an algorithm tolerates, and how long a peer waits for the vector of a neighbour.

Each algorithm declares with a `Delivery` what it tolerates. `NeighborDeadlines` computes the waiting time."""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

from grapevine.gossip.closing import median_and_mad
from grapevine.topology import RoundPlan


class Delivery(enum.StrEnum):
    """Which lost messages an algorithm tolerates without wrong results."""

    FRESHEST = "freshest"  # a vector may be lost or late, because the next one replaces it
    EDGE_ATOMIC = "edge_atomic"  # an exchange between two neighbours counts on both ends or on neither
    EVERY_MESSAGE = "every_message"  # no vector may be lost; otherwise the round is repeated


@dataclass(frozen=True, slots=True)
class DeadlineBounds:
    """Limits for the time that a peer waits for the vector of a neighbour after the end of a round, in seconds.

    least: the shortest time. With a greater value, a peer loses more time when a neighbour fails without a message.
    most: the longest time. A peer waits this long for a neighbour until `warm_up` exchanges with it have ended, because the usual delay is
    not known before.
    mads: how far the waiting time is above the median of the recent ones, in median absolute deviations. With a greater value, fewer late
    vectors are lost, but peers wait longer for failed neighbours.
    """

    least: float
    most: float
    mads: float = 8.0
    warm_up: int = 8

    @property
    def shortest(self) -> float:
        """No deadline is earlier than this number of seconds."""
        return min(self.least, self.most)


PRESETS: Mapping[str, DeadlineBounds] = {
    "local": DeadlineBounds(least=2.0, most=20.0),
    "lan": DeadlineBounds(least=2.0, most=30.0),
    "wan": DeadlineBounds(least=5.0, most=120.0),
}


class NeighborDeadlines:
    """Computes how long a peer waits for each of its neighbours. This depends on how late the neighbour's vectors have been in recent
    rounds.

    window: how many recent rounds count for each neighbour.
    """

    def __init__(self, bounds: DeadlineBounds, window: int = 32) -> None:
        self._bounds = bounds
        self._window = window
        self._seconds: dict[int, deque[float]] = {}

    def observe(self, peer: int, seconds: float) -> None:
        """Record how late the exchange with that peer was: how many seconds it ended after the close of the round. 0: it ended before the
        close."""
        recent = self._seconds.get(peer)
        if recent is None:
            recent = self._seconds[peer] = deque(maxlen=self._window)
        recent.append(seconds)

    def seconds(self, peer: int, round_seconds: float) -> float:
        """Return how many seconds to wait for that peer after the close of a round.

        This is median + mads * MAD of its recent delays (MAD: median absolute deviation), but at least max(least, 2 * round_seconds) and at
        most `most`. round_seconds: the typical duration of a round. It counts here because a healthy neighbour may be one round behind.
        """
        recent = self._seconds.get(peer, ())
        if len(recent) < self._bounds.warm_up:
            return self._bounds.most
        median, mad = median_and_mad(recent)
        least = max(self._bounds.least, 2.0 * round_seconds)
        return min(max(median + self._bounds.mads * mad, least), self._bounds.most)


def mixing_weights(plan: RoundPlan, received: Mapping[int, object]) -> tuple[float, dict[int, float]]:
    """Return the weights for the average of this peer's model and the received ones: (the weight of this peer, the weights of the
    neighbours).

    If an exchange with a neighbour failed, each of the two peers adds the weight of the other one to its own weight. So the mixing matrix
    stays symmetric and doubly stochastic.
    """
    kept = {j: w for j, w in zip(plan.neighbors, plan.weights, strict=True) if j in received}
    if len(kept) == len(plan.neighbors):
        return plan.self_weight, kept
    returned = sum(w for j, w in zip(plan.neighbors, plan.weights, strict=True) if j not in received)
    return plan.self_weight + returned, kept
