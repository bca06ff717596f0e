"""Carries out `grapevine evict`: spreads the signed order over all links, and keeps the evicted peer out for the rest of the run.

Each peer verifies the order, closes its link to the evicted peer, and replaces that peer's record by one in which it has left. So the
eviction also works if that peer hangs or ignores it. The order of `--all` spreads in the same way, and ends the run.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from grapevine.checkpoints.phases import first_run
from grapevine.members.records import Member, Members
from grapevine.security.eviction import ALL_PEERS, is_signed_eviction
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.transport.base import Transport
from grapevine.transport.client import PeerUnreachable
from grapevine.wire.gossip_pb2 import Eviction

PREFIX: Final = b"\xffevict"


class Evictions:
    """The eviction orders that one peer has accepted.

    Args:
        store: Handles membership records, given their sender.
        on_own: Called with the error if this peer itself is evicted.
        on_end: Called once, when the operator has ended the run.

    Attributes:
        orders: The order for each evicted peer.
        end: The order to end the run, if there is one.
    """

    def __init__(
        self,
        transport: Transport,
        members: Members,
        store: Callable[[int, Sequence[Member]], None],
        on_own: Callable[[Fatal], None],
        on_end: Callable[[], None],
    ) -> None:
        self.orders: dict[int, Eviction] = {}
        self._transport, self._members, self._store, self._on_own = transport, members, store, on_own
        self.end: Eviction | None = None
        self._on_end = on_end
        self._fetching: asyncio.Task[None] | None = None

    def accept(self, order: Eviction) -> bool:
        """Carry out an order and forward it. Return False if it is invalid."""
        transport, peer = self._transport, order.peer
        if peer in self.orders or (peer == ALL_PEERS and self.end is not None):
            return True
        run, is_known = first_run(transport.identity.run), peer < transport.identity.max_peers or peer == ALL_PEERS
        if not (
            is_known and transport.authorities and is_signed_eviction(transport.authorities, run, peer, order.signature)
        ):
            return False
        order = Eviction(peer=peer, signature=order.signature)
        if peer == ALL_PEERS:
            self.end = order
        else:
            self.orders[peer] = order
        for neighbor in transport.linked():
            self.link_up(neighbor)
        if peer == ALL_PEERS:
            self._on_end()
        elif peer == self._members.slot:
            self._on_own(Fatal(ExitCode.EVICTED, f"peer {peer} was evicted by the operator, and can't rejoin this run"))
        else:
            transport.ban(peer)
            self._store(peer, [(self._members.get(peer) or Member(peer)).evicted()])
        return True

    def admits(self, member: Member) -> bool:
        """Return whether a received record agrees with the orders."""
        return member.is_evicted == (member.slot in self.orders)

    def link_up(self, peer: int) -> None:
        for order in filter(None, (*self.orders.values(), self.end)):
            self._transport.send(peer, PREFIX + order.SerializeToString())

    def receive(self, data: bytes) -> str:
        """Handle a message with PREFIX. Return why it is malformed, or "". An unknown signature is ignored, as secrets can change."""
        try:
            self.accept(Eviction.FromString(data.removeprefix(PREFIX)))
        except DecodeError:
            return "it sent an invalid eviction"
        return ""

    def fetch(self, peer: int, address: str) -> None:
        """Get the orders of a peer that refuses this one as evicted. The refusal alone proves nothing."""

        async def ask() -> None:
            with suppress(PeerUnreachable):
                async with self._transport.donor(address, peer) as donor:
                    for order in (await donor.status()).evictions:
                        self.accept(order)

        if peer not in self.orders and address and (self._fetching is None or self._fetching.done()):
            self._fetching = asyncio.create_task(ask())

    def close(self) -> None:
        if self._fetching is not None:
            self._fetching.cancel()
