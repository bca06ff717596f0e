"""The links that a ring all-reduce needs besides those of its schedule.

A peer has permanent links to the two nearest slots on each side, so a single loss needs no new link. The `Healer` keeps all live peers
connected. But a view can also skip live peers, and can't wait for the healer's grace period. So a peer connects to its neighbours in a view
before it proposes that view.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from grapevine.gossip.core.coordination import Coordination

#: A new link counts as broken if it is not up after this time. A forwarded link can take 8 s.
CONNECT_SECONDS: Final = 10.0


def ring_neighbors(ring: Sequence[int], peer: int) -> set[int]:
    """Return the peers before and after `peer`; none if it is not in the ring."""
    if peer not in ring:
        return set()
    at = ring.index(peer)
    return {ring[at - 1], ring[(at + 1) % len(ring)]} - {peer}


class RingLinks:
    """Requests the links of one peer's current and next ring."""

    def __init__(self, coordination: Coordination) -> None:
        self._coordination = coordination
        self._connecting: dict[int, float] = {}  # the deadlines of requested links that are not up

    def hidden(self, peers: Iterable[int]) -> set[int]:
        """Return those of these peers that may be alive behind lost ones: they are unreachable, but nobody has lost a link to them."""
        own = self._coordination
        reached = {own.peer, *own.connected()}
        missing = {j for j in peers if j not in reached and not own.members.has_left(j)}
        records = filter(None, map(own.members.get, reached)) if missing else ()
        return missing.difference(*(record.broken_links for record in records))

    def request(self, rings: Sequence[Sequence[int]], hidden: Collection[int], now: float) -> None:
        """Keep links to the neighbours in these rings, and to the hidden peers that would be neighbours in the first one."""
        own = self._coordination
        if own.healer is None:
            return
        peers = {j for ring in rings for j in ring_neighbors(ring, own.peer)}
        peers.update(j for j in hidden if j in ring_neighbors(sorted((*rings[0], j)), own.peer))
        peers.difference_update(own.healer.schedule.original_links(0, own.peer))
        self._connecting = {j: self._connecting.get(j, now + CONNECT_SECONDS) for j in peers if not own.is_linked(j)}
        if peers != own.healer.schedule.requested:
            own.healer.schedule.requested = frozenset(peers)
            own.on_view_change()

    def wait_until(self, ring: Sequence[int], now: float) -> float | None:
        """Return None if the requested links of this ring are up, and otherwise when to check again. Publish overdue ones as broken."""
        missing = ring_neighbors(ring, self._coordination.peer) & self._connecting.keys()
        if self._coordination.expect_links([j for j in missing if now >= self._connecting[j]], now):
            return now
        return min((self._connecting[j] for j in missing if now < self._connecting[j]), default=None)
