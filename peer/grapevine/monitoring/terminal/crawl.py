"""Find all peers of a running cluster, given the address of one. The status that a peer sends contains the addresses of its neighbours.

A crawl requests the status of all known peers at the same time, and that of each newly found peer immediately. So it waits for only one
time-out, even if several peers do not answer. Addresses from peers are not trusted: a crawl contacts at most MAX_PEERS peers, and an answer
must have the expected peer id and the name of the run.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from grapevine.monitoring.terminal.table import Row
from grapevine.security.certificates import Credentials
from grapevine.security.keyring import Keyring
from grapevine.transport.client import PeerClient, PeerUnreachable, connect
from grapevine.transport.forwarding.choice import GROUP_SIZE
from grapevine.transport.forwarding.tunnel import is_route, route_to
from grapevine.wire.gossip_pb2 import StatusReply

MAX_PEERS: Final = 1000
#: How many addresses of one peer are stored. A peer can have several: the user enters one, and its neighbours may use others.
MAX_ADDRESSES: Final = 4
#: The largest number of status requests at the same time.
MAX_REQUESTS: Final = 64
#: The longest duration of a `refresh`, as a multiple of the time-out of one request.
MAX_TIMEOUTS: Final = 5


@dataclass(slots=True)
class _Reached:
    """The known addresses of a peer, and a client that is connected to the first one."""

    addresses: list[str]
    client: PeerClient

    async def try_next(self, mine: Credentials, timeout: float) -> None:
        """Use the next address for the following requests, because the peer did not answer at the first one."""
        if len(self.addresses) > 1:
            await self.client.close()
            self.addresses.append(self.addresses.pop(0))
            self.client = PeerClient(self.addresses[0], mine, timeout)


class Crawl:
    """Discovers the peers of a cluster, and stores their statuses. Create, use and close it on the same event loop.

    Args:
        keyrings: The secrets and certificates to try.

    Attributes:
        rows: The table row of every peer found so far, by id.
        first: The first status received, which also describes the run.
    """

    def __init__(self, address: str, keyrings: Iterable[Keyring], timeout: float) -> None:
        self.rows: dict[int, Row] = {}
        self.first = StatusReply()
        self.num_slots = 0
        self._timeout = timeout
        self._address = address
        self._keyrings = keyrings
        self._reached: dict[int, _Reached] = {}
        self._forwarded: set[int] = set()  # the peers that can be reached through the first address
        self._limit = asyncio.Semaphore(MAX_REQUESTS)
        self._requested: set[int] = set()  # the peers whose status `refresh` has already requested

    @property
    def answering(self) -> list[StatusReply]:
        """The statuses of the peers that answered their last status request, in the order of the peer ids."""
        return [row.status for _, row in sorted(self.rows.items()) if row.answers and row.status is not None]

    def client(self, peer: int) -> PeerClient:
        return self._reached[peer].client

    async def refresh(self) -> None:
        """Request the status of all peers. Raise PeerUnreachable if no peer has answered yet, and none answers at the address that the user
        entered."""
        if not self.rows:
            client, self.first = await connect(self._address, self._keyrings, self._timeout)
            self._mine, self.num_slots = client.credentials, self.first.num_peers
            self._forwarded.update(self.first.forwarded_peers)
            address = route_to(self.first.peer, self._address) if self.first.only_forwards else self._address
            self._reached[self.first.peer] = _Reached([address], client)
            self.rows[self.first.peer] = Row(self.first.peer)
        self._requested.clear()
        with suppress(TimeoutError):  # the remaining peers count as peers that do not answer
            async with asyncio.timeout(MAX_TIMEOUTS * self._timeout), asyncio.TaskGroup() as group:
                for peer in list(self._reached):
                    self._start_request(group, peer)
        self._mark_left()

    async def close(self) -> None:
        await asyncio.gather(*(reached.client.close() for reached in self._reached.values()))

    def _start_request(self, group: asyncio.TaskGroup, peer: int) -> None:
        if peer not in self._requested:
            self._requested.add(peer)
            group.create_task(self._request_status(group, peer), name=f"status of peer {peer}")

    async def _request_status(self, group: asyncio.TaskGroup, peer: int) -> None:
        """Request the status of one peer, and then the status of those neighbours to which this refresh has not sent a request yet."""
        row, reached = self.rows[peer], self._reached[peer]
        row.answers = False  # remains False if the refresh ends before the answer arrives
        async with self._limit:
            try:
                reply = await reached.client.status(timeout=self._timeout)
            except PeerUnreachable:
                row.update(None)
                await reached.try_next(self._mine, self._timeout)
                return
        if not self._is_from(peer, reply):
            row.update(None)
            row.problem = "another peer answers there"
            await reached.try_next(self._mine, self._timeout)
            return
        row.update(reply)
        self.num_slots = max(self.num_slots, reply.num_peers + reply.num_added)
        if peer == self.first.peer:
            self._forwarded.update(reply.forwarded_peers[:MAX_PEERS])
        for neighbor in reply.neighbors:
            route = reply.routes.get(neighbor.peer, "")
            if (
                neighbor.peer in reply.forwarded_peers
                and reply.num_peers > GROUP_SIZE
                and not is_route(reached.addresses[0])
            ):
                route = route_to(neighbor.peer, reached.addresses[0])
            if self._add_address(neighbor.peer, neighbor.address, route):
                self._start_request(group, neighbor.peer)

    def _is_from(self, peer: int, reply: StatusReply) -> bool:
        """Return whether a status is from the peer with the id `peer`, and from the same run as the first status."""
        return (reply.peer, reply.run, reply.num_peers) == (peer, self.first.run, self.first.num_peers)

    def _add_address(self, peer: int, address: str, route: str) -> bool:
        """Store an address of a peer, and a route to it if there is one. Return whether requests can be sent to this peer."""
        reached = self._reached.get(peer)
        if reached is None:
            if not address or peer >= self.num_slots or len(self._reached) >= MAX_PEERS:
                return False
            addresses = [route, address] if is_route(route) else [address]
            if peer in self._forwarded or self.first.only_forwards:  # this route is known to work, unlike the address
                addresses.insert(0, route_to(peer, self._address))
            self._reached[peer] = _Reached(addresses, PeerClient(addresses[0], self._mine, self._timeout))
            self.rows[peer] = Row(peer)
        elif address and address not in reached.addresses and len(reached.addresses) < MAX_ADDRESSES:
            reached.addresses.append(address)
        return True

    def _mark_left(self) -> None:
        """Mark peers that do not answer as "left" if a neighbour reports that they have left the run."""
        left = {n.peer for status in self.answering for n in status.neighbors if n.state == "left"}
        for peer, row in self.rows.items():
            if row.answers:
                row.problem = "no answer"
            elif row.problem in ("no answer", "left"):
                row.problem = "left" if peer in left else "no answer"
