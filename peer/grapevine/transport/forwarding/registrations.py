"""Keeps a peer registered at the forwarders that it can reach, and accepts the tunnels that they announce.

A peer can't tell whether others can reach it, so each peer with a remote neighbour registers. That costs only keepalive pings."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import grpc
import grpc.aio

from grapevine.security.certificates import Credentials
from grapevine.security.keyring import is_local
from grapevine.system.own_process import print_notice
from grapevine.transport.forwarding.forwarder import MAX_TUNNELS
from grapevine.transport.forwarding.tunnel import (
    CHUNK_BYTES,
    SERVICE,
    SocketStream,
    channel_to_forwarder,
    open_stream,
    route_to,
    splice,
)
from grapevine.wire import gossip_pb2 as wire

#: A peer registers at this many members, besides the addresses that the user has given.
MAX_FORWARDERS: Final = 8
#: The delay before a failed registration is retried. If the forwarder is a peer, the delay grows with each failure.
RETRY_SECONDS: Final = 0.25
MAX_RETRY_SECONDS: Final = 10.0


class Route(NamedTuple):
    """A route to a peer.

    Attributes:
        forwarder: The name that users see, or "" if the address is that of the peer itself.
    """

    address: str
    forwarder: str = ""


@dataclass(slots=True)
class _Candidate:
    """A forwarder at which this peer may register.

    Attributes:
        update: The last message of the forwarder, while this peer is registered there.
    """

    task: asyncio.Task[None] | None = None
    update: wire.ForwarderUpdate | None = None
    num_failures: int = 0
    retry_at: float = 0.0


class Registrations:
    """The registrations of one peer.

    Args:
        given: The addresses of `--join`. They are retried without backoff, because a restarted host waits only briefly for its run.
        local_port: Returns the loopback port at which this peer accepts forwarded connections.
    """

    def __init__(
        self,
        own: wire.Registration,
        credentials: Credentials,
        timeout: float,
        given: Iterable[str],
        local_port: Callable[[], Awaitable[int]],
    ) -> None:
        self._own, self._credentials, self._timeout, self._local_port = own, credentials, timeout, local_port
        self._given = {address: _Candidate() for address in given}
        self._members: dict[str, _Candidate] = {}

    @property
    def has_candidates(self) -> bool:
        return bool(self._given or self._members)

    def set_members(self, addresses: Iterable[str]) -> None:
        """Set the addresses of the other peers. All peers must use the same order, so that they choose the same forwarders."""
        active = {address: each for address, each in self._members.items() if each.task is not None}
        new = {each: self._members.get(each, _Candidate()) for each in addresses if each not in self._given}
        self._members = new | active

    def routes(self, peer: int) -> list[Route]:
        """Return the routes to a peer that are open now, the best one first."""
        found = []
        for address, candidate in (self._given | self._members).items():
            if (update := candidate.update) is None:
                continue
            is_member = update.HasField("forwarder")
            if is_member and update.forwarder == peer:
                return [Route(address)]
            if peer in update.peers:
                found.append(Route(route_to(peer, address), f"peer {update.forwarder}" if is_member else address))
        # A forwarder at a loopback address is behind an ssh tunnel, often on a laptop, so it is the last resort.
        return [each for each in found if not is_local(each.forwarder)] or found

    def renew(self, now: float) -> None:
        """Start the registrations that are due. In a large cluster, use one peer per host, because a host's peers fail together."""
        for address, candidate in self._given.items():
            if candidate.task is None and candidate.retry_at <= now:
                self._start(address, candidate)

        def host_of(address: str) -> str:
            return address.rpartition(":")[0] if len(self._members) > MAX_FORWARDERS else address

        hosts = {host_of(address) for address, each in self._members.items() if each.task is not None}
        for address, candidate in sorted(self._members.items(), key=lambda item: item[1].num_failures):
            host = host_of(address)
            if len(hosts) < MAX_FORWARDERS and host not in hosts and candidate.retry_at <= now:
                hosts.add(host)
                self._start(address, candidate)

    async def close(self) -> None:
        tasks = [each.task for each in (self._given | self._members).values() if each.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, address: str, candidate: _Candidate) -> None:
        candidate.task = asyncio.create_task(self._attempt(address, candidate), name=f"register at {address}")

    async def _attempt(self, address: str, candidate: _Candidate) -> None:
        try:
            with suppress(grpc.aio.AioRpcError, OSError):
                async with await channel_to_forwarder(address, self._credentials, self._timeout) as channel:
                    await self._stay_registered(channel, candidate)
            # The loss of a peer is reported elsewhere, and so is that of an ssh tunnel.
            if candidate.update is not None and not (candidate.update.HasField("forwarder") or is_local(address)):
                print_notice(f"the connection to the forwarder at {address} was closed; reconnecting")
        finally:
            candidate.task = candidate.update = None
            candidate.num_failures += 1
            factor = 1 if address in self._given else candidate.num_failures
            candidate.retry_at = time.monotonic() + min(RETRY_SECONDS * factor, MAX_RETRY_SECONDS)

    async def _stay_registered(self, channel: grpc.aio.Channel, candidate: _Candidate) -> None:
        register: grpc.aio.UnaryStreamMultiCallable[wire.Registration, wire.ForwarderUpdate] = channel.unary_stream(
            f"/{SERVICE}/Register", wire.Registration.SerializeToString, wire.ForwarderUpdate.FromString
        )
        tunnels: set[asyncio.Task[None]] = set()
        try:
            async for update in register(self._own):
                candidate.update, candidate.num_failures = update, 0
                for token in update.tokens[: MAX_TUNNELS - len(tunnels)]:
                    tunnels.add(task := asyncio.create_task(self._accept(channel, token)))
                    task.add_done_callback(tunnels.discard)
        finally:
            for task in tunnels:
                task.cancel()
            await asyncio.gather(*tunnels, return_exceptions=True)

    async def _accept(self, channel: grpc.aio.Channel, token: str) -> None:
        with suppress(OSError), open_stream(channel, "Accept", token) as stream:
            ends = await asyncio.open_connection("127.0.0.1", await self._local_port(), limit=CHUNK_BYTES)
            with closing(SocketStream(*ends)) as socket:
                await splice(socket, stream)
