"""A heartbeat failure detector. It tracks which peers are live, their latest statuses, and which peer leads."""

import math
from typing import Final

from grapevine.balancing.silence import SILENT_SECONDS, SilenceLimit
from grapevine.scripts.forward.protocol.messages import PeerStatus, Position

#: The maximum of each peer's adaptive timeout (`SilenceLimit`), and the factor by which each message shrinks the timeout.
MAX_SILENT_SECONDS: Final = 20.0
SILENT_DECAY: Final = 0.998


class PeerTable:
    """One peer's view of the other peers.

    The daemon (scripts/forward/daemon/driver.py) updates `local`, `num_transfers`, `delay`, `waited` and `round_trip`.

    Attributes:
        links: The connected peers.
        local: The peers of this daemon.
        statuses: The latest status of each peer.
        stepped: The position of the latest optimizer step that any of them reported.
        has_met_primary: Whether a status ever arrived from a primary peer, which is the first peer of a host.
        num_transfers: The number of large all-reduces in progress. Heartbeats can queue behind them for a long time.
        delay: The round-trip time to the leader, in seconds.
        waited: The total seconds that this daemon has waited for a CPU core. Updated before each link probe.
        round_trip: The round-trip time to the farthest host, in seconds.
    """

    def __init__(self, slot: int) -> None:
        self.links: set[int] = set()
        self.local = {slot}
        self.statuses: dict[int, PeerStatus] = {}
        self.stepped: Position = ()
        self.has_met_primary = False
        self.num_transfers = 0
        self.delay = self.waited = 0.0
        self.round_trip = 0.0
        self._slot = slot
        self._heard_at: dict[int, float] = {}
        self._limits: dict[int, SilenceLimit] = {}
        self._ran_at = math.inf
        self._ended_at = -math.inf

    def record_heartbeat(self, peer: int, now: float) -> bool:
        """Record a heartbeat of a peer, and of the followers that it confirms to be live. Return whether it was unknown or timed out."""
        self.discount_pause(now)
        is_new = not self._is_live(peer, now)
        if peer not in self._limits:
            self._limits[peer] = SilenceLimit(MAX_SILENT_SECONDS, SILENT_DECAY)
        elif is_new:
            self._limits[peer].double()
        else:
            self._limits[peer].shrink()
        self._heard_at[peer] = now
        if (status := self.statuses.get(peer)) is not None and self._slot in status.steady:
            self._heard_at.update((each, now) for each in status.steady if each in self._heard_at)
        return is_new

    def is_overdue(self, peer: int, now: float) -> bool:
        """Return whether another peer has been silent for half of the base timeout."""
        return peer != self._slot and now > self._heard_at[peer] + SILENT_SECONDS / 2

    def record_status(self, peer: int, status: PeerStatus, now: float) -> None:
        """Store a peer's latest status."""
        if status.has_ended and not self.statuses.get(peer, PeerStatus()).has_ended:
            self._ended_at = now
        self.statuses[peer] = status
        self.stepped = max(self.stepped, status.stepped)
        if not status.is_secondary:
            self.has_met_primary = True

    def discount_pause(self, now: float) -> None:
        """Extend all timeouts by the time in which this peer was suspended or busy, and so could not receive heartbeats."""
        was_paused = now - self._ran_at > SILENT_SECONDS / 2
        if was_paused or (self.num_transfers and now > self._ran_at):
            self._heard_at = {peer: at + now - self._ran_at for peer, at in self._heard_at.items()}
        self._ran_at = now

    def record_position(self, peer: int, position: Position) -> None:
        """Update a peer's position from a shard report, which can be newer than its status."""
        if (status := self.statuses.get(peer)) is not None:
            self.statuses[peer] = status._replace(position=position, is_up_to_date=True)

    def remove(self, peer: int) -> None:
        self.links.discard(peer)
        for table in (self.statuses, self._heard_at, self._limits):
            table.pop(peer, None)

    def _is_live(self, peer: int, now: float) -> bool:
        return peer in self._heard_at and now < self._heard_at[peer] + self._limits[peer].seconds + self.delay

    def live(self, now: float) -> dict[int, PeerStatus]:
        """Return the statuses of the other peers that neither timed out nor left."""
        return {
            peer: status for peer, status in self.statuses.items() if self._is_live(peer, now) and not status.has_left
        }

    def reliable(self, now: float) -> dict[int, PeerStatus]:
        """Like `live`, but omit running peers that sent nothing since another peer finished. They may have finished too."""
        return {
            peer: each
            for peer, each in self.live(now).items()
            if each.has_ended or self._heard_at[peer] > self._ended_at
        }

    def leader(self, now: float) -> int:
        """Return the lowest id of a live peer."""
        return min([self._slot, *self.live(now)])
