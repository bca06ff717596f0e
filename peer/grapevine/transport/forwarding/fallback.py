"""Decides when a peer stops waiting for a direct link, and which route it then tries."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from grapevine.transport.forwarding.registrations import Route

#: A direct connection gets this head start, from the moment at which a forwarder lists the other peer.
HEAD_START_SECONDS: Final = 1.25


class Fallback:
    """Schedules one peer's connection attempts through forwarders.

    Of two peers, the one with the higher id waits twice as long, so that they rarely both connect.
    """

    def __init__(self, peer: int) -> None:
        self._peer = peer
        self._due_at: dict[int, float] = {}
        self._num_attempts = Counter[int]()

    def choose(self, missing: Mapping[int, Sequence[Route]], now: float) -> dict[int, Route]:
        """Return the routes to try now.

        Args:
            missing: The open routes to each neighbour that has neither a link nor a running attempt.
        """
        self._due_at = {
            other: self._due_at.get(other, now + HEAD_START_SECONDS * (2 if other < self._peer else 1))
            for other, routes in missing.items()
            if routes
        }
        chosen = {}
        for other in [other for other, due_at in self._due_at.items() if due_at <= now]:
            routes = missing[other]
            # Pairs begin with different forwarders, to spread the traffic.
            chosen[other] = routes[(self._peer + other + self._num_attempts[other]) % len(routes)]
            self._num_attempts[other] += 1
            del self._due_at[other]
        return chosen
