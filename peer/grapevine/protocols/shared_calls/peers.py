"""The failure detector of one machine: which others are live, what they have reported, and who leads."""

from __future__ import annotations

import math
from typing import Final

from grapevine.balancing.silence import SILENT_SECONDS, SilenceLimit
from grapevine.protocols.shared_calls.messages import Position, Status

#: The `SilenceLimit` of each machine. It shrinks with each message.
MAX_SILENT_SECONDS: Final = 20.0
SILENT_DECAY: Final = 0.998


class Peers:
    """links: the machines with a link. local: those of this daemon; the host adds them.
    statuses: the last one of each. stepped: the last optimizer step that any of them has reported.
    has_met_first: whether one of them was no further process of a machine. delay: the round trip to the leader; the host sets it.
    num_transfers: how many large vectors travel, behind which statuses can wait for long; the host counts them.
    waited: the seconds for which this daemon has waited for a core; the host sets it before the messages of a probe."""

    def __init__(self, slot: int) -> None:
        self.links: set[int] = set()
        self.local = {slot}
        self.statuses: dict[int, Status] = {}
        self.stepped: Position = ()
        self.has_met_first = False
        self.num_transfers = 0
        self.delay = self.waited = 0.0
        self.round_trip = 0.0  # as in `View`; the host sets it
        self._slot = slot
        self._heard_at: dict[int, float] = {}
        self._limits: dict[int, SilenceLimit] = {}
        self._ran_at, self._ended_at = math.inf, -math.inf

    def hear(self, peer: int, now: float) -> bool:
        """Record a sign of life of a machine, and of those for which it vouches. Return whether it was unknown or silent before."""
        self.run(now)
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
        """Return whether another machine is halfway to being silent."""
        return peer != self._slot and now > self._heard_at[peer] + SILENT_SECONDS / 2

    def see(self, peer: int, status: Status, now: float) -> None:
        if status.has_ended and not self.statuses.get(peer, Status()).has_ended:
            self._ended_at = now
        self.statuses[peer], self.stepped = status, max(self.stepped, status.stepped)
        self.has_met_first |= not status.is_secondary

    def run(self, now: float) -> None:
        """Record that this machine runs. The time in which it was paused or busy does not count as silence of the others."""
        if now - self._ran_at > SILENT_SECONDS / 2 or (self.num_transfers and now > self._ran_at):
            self._heard_at = {peer: at + now - self._ran_at for peer, at in self._heard_at.items()}
        self._ran_at = now

    def reach(self, peer: int, position: Position) -> None:
        """Record that the script of a machine is at this position, which can be newer than its status."""
        if (status := self.statuses.get(peer)) is not None:
            self.statuses[peer] = status._replace(position=position, is_exact=True)

    def remove(self, peer: int) -> None:
        self.links.discard(peer)
        for table in (self.statuses, self._heard_at, self._limits):
            table.pop(peer, None)

    def _is_live(self, peer: int, now: float) -> bool:
        return peer in self._heard_at and now < self._heard_at[peer] + self._limits[peer].seconds + self.delay

    def live(self, now: float) -> dict[int, Status]:
        """Return the statuses of the other machines that are not silent."""
        return {
            peer: status for peer, status in self.statuses.items() if self._is_live(peer, now) and not status.has_left
        }

    def reliable(self, now: float) -> dict[int, Status]:
        """Like `live`, without the machines that may have ended with another one, because nothing has arrived from them since."""
        return {
            peer: each
            for peer, each in self.live(now).items()
            if each.has_ended or self._heard_at[peer] > self._ended_at
        }

    def leader(self, now: float) -> int:
        return min([self._slot, *self.live(now)])
