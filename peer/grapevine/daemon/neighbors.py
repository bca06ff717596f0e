"""Opens the links that a peer needs in its current round, and releases the others."""

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import Final

from grapevine.gossip.core.coordination import Coordination
from grapevine.monitoring.prometheus_metrics import PeerMetrics
from grapevine.transport.base import Transport

UPDATE_SECONDS: Final = 0.25
#: An unused link stays open for this long, for the last control messages of its round.
LINGER_SECONDS: Final = 0.25
#: If the neighbours change faster than a link can be opened, an unused link stays open for this multiple of the time to open it.
#: Otherwise it would often be missing in its next round.
HASTY_LINGER: Final = 60.0


class Neighbors:
    """Chooses the peers to which this peer keeps links, and gives their addresses to the transport.

    Args:
        is_in_use: Returns whether a mean is being transferred over the link to a peer.

    Attributes:
        wanted: The peers to which this peer needs a link now.
        addresses: The address of each peer. The user supplies the initial values. Membership records override them, because a restarted
            peer may have a new address.
    """

    def __init__(
        self, coordination: Coordination, transport: Transport, metrics: PeerMetrics, is_in_use: Callable[[int], bool]
    ) -> None:
        self.wanted: set[int] = set()
        self.addresses: dict[int, str] = {}
        self._coordination, self._transport = coordination, transport
        self._metrics, self._is_in_use = metrics, is_in_use
        self._now = asyncio.get_running_loop().time
        self._is_started = False
        self._lingering: dict[int, float] = {}  # former neighbours, and until when their links stay open
        self._round = 0  # at the last update
        self._changed_at = -math.inf  # when a new round last changed `wanted`

    def start(self, addresses: Mapping[int, str]) -> asyncio.Task[None]:
        """Connect to the first neighbours, once the transport has started. Return the task that keeps the links up to date."""
        self._is_started = True
        self.add_addresses(addresses)
        self.update()
        return asyncio.create_task(self._keep_updating())

    def add_addresses(self, addresses: Mapping[int, str]) -> None:
        """Store new addresses, and connect to the wanted peers among them. Empty addresses are ignored."""
        new = {slot: address for slot, address in addresses.items() if address and self.addresses.get(slot) != address}
        self.addresses |= new
        if new:
            self._transport.set_members(self.addresses)
        if moved := {slot: new[slot] for slot in self.wanted & new.keys()}:
            self._transport.connect(moved)

    def update(self) -> None:
        """Connect to the current neighbours. Call this when the round or the membership has changed."""
        own = self._coordination
        if not self._is_started:
            return
        wanted = set(own.schedule.links(own.round, own.peer))
        is_new_round, self._round = own.round != self._round, own.round
        if wanted == self.wanted:
            return
        now, new = self._now(), sorted(wanted - self.wanted)
        for peer in self.wanted - wanted:
            seconds = self._transport.seconds_to_connect(peer)
            is_hasty = is_new_round and now - self._changed_at < seconds
            self._lingering[peer] = now + (HASTY_LINGER * seconds if is_hasty else LINGER_SECONDS)
        if is_new_round:
            self._changed_at = now
        self.wanted = wanted
        for peer in new:
            self._metrics.neighbor(peer)
        self._transport.connect({peer: self.addresses[peer] for peer in new if peer in self.addresses})

    def missing(self) -> list[int]:
        """Return the peers to which there should be a link, but is none."""
        return sorted(self.wanted - set(self._transport.linked()))

    async def _keep_updating(self) -> None:
        while True:
            await asyncio.sleep(UPDATE_SECONDS)
            self.update()
            now = self._now()
            self._lingering = {peer: until for peer, until in self._lingering.items() if now < until}
            needed = self.wanted | self._lingering.keys() | set(filter(self._is_in_use, self._transport.linked()))
            if not needed.issuperset(self._transport.linked()) and self._is_mean_pending():
                needed.update(self._transport.linked())
            self._transport.keep_only(needed)

    def _is_mean_pending(self) -> bool:
        """Return whether a training has ended, and a peer still lacks the final mean, which may use any link."""
        own = self._coordination
        loops = [own.members.held[slot].member.loop for slot in (own.peer, *own.connected())]
        return max(max(loop.num_ended, loop.mean) for loop in loops) > min(loop.mean for loop in loops)
