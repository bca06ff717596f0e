"""Decides which peers receive this peer's status heartbeat.

Steady followers, which are up to date and training normally, send no statuses to each other, because the leader confirms that they are
live. A follower's traffic therefore does not grow with the cluster. A peer that is behind, finishes or loses its leader exchanges statuses
with all peers.
"""

import math

from grapevine.scripts.forward.protocol.messages import PeerStatus
from grapevine.scripts.forward.protocol.peers import PeerTable

#: The heartbeat intervals. The longer one applies between a leader and a steady follower while shards and results serve as heartbeats.
STATUS_SECONDS, STEADY_SECONDS = 0.1, 0.5


class StatusPublisher:
    """Schedules this peer's status messages, and selects their receivers.

    Attributes:
        due_at: When `publish` must be called next.
        reached: The peers that were sent shards or a result since the last `publish`. The caller adds them.
    """

    def __init__(self, slot: int) -> None:
        self.due_at = -math.inf
        self.reached: set[int] = set()
        self._slot = slot
        self._steady: tuple[int, ...] = ()  # at the last status
        self._refresh_at = -math.inf

    def publish_soon(self) -> None:
        """Make the next status due immediately."""
        self.due_at = self._refresh_at = -math.inf

    def publish(self, status: PeerStatus, peers: PeerTable, now: float) -> list[tuple[int, PeerStatus]]:
        """Return the (receiver, status) pairs to send now, and schedule the next heartbeat."""
        slot = self._slot
        others = peers.live(now)
        leader = min([slot, *others])
        status = status._replace(leader=-1 if peers.is_overdue(leader, now) else leader)
        steady: tuple[int, ...] = ()
        if status.is_steady and leader == slot:
            following = (peer for peer, each in others.items() if each.is_steady and each.leader == slot)
            steady = tuple(peer for peer in following if not peers.is_overdue(peer, now))
            status = status._replace(steady=steady)
        elif status.is_steady and status.leader == leader and slot in others[leader].steady:
            steady = others[leader].steady
        # A peer gets one more status after it has become steady, and keeps that one.
        quiet = set() if leader == slot else {*steady} & {*self._steady}
        if steady and steady == self._steady and now < self._refresh_at:
            quiet |= self.reached & {leader, *steady}
        else:
            self._refresh_at = now + STEADY_SECONDS
        self.due_at = now + STATUS_SECONDS
        self.reached = set()
        self._steady = steady
        return [(peer, status) for peer in peers.links - quiet]
