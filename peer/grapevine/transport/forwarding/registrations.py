"""Keeps a peer registered at the forwarders that it can reach, and accepts the tunnels that they announce.

A peer can't tell whether others can reach it, so each peer with a remote neighbour registers. That costs only heartbeats."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import grpc
import grpc.aio

from grapevine.security.certificates import Credentials
from grapevine.security.keyring import is_local
from grapevine.system.event_loop import cancel_and_wait
from grapevine.system.own_process import print_notice
from grapevine.transport.forwarding.choice import GROUP_SIZE, choose_forwarders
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
from grapevine.transport.heartbeat import heartbeats
from grapevine.wire import gossip_pb2 as wire

#: If a neighbour has had no direct link for this long, a peer registers at that neighbour's forwarders too.
DIRECT_SECONDS: Final = 1.0
#: Such registrations end this long after they were last needed.
SEEK_SECONDS: Final = 30.0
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
    tunnels: set[asyncio.Task[None]] = field(default_factory=set)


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
        self._addresses: dict[int, str] = {}
        self._indirect_since: dict[int, float] = {}
        self._sought: dict[int, float] = {}  # peer -> until when its forwarders are needed
        self._settled_for: object = None  # the needs that the current registrations meet

    @property
    def has_candidates(self) -> bool:
        return bool(self._given or self._members)

    def set_members(self, addresses: Mapping[int, str]) -> None:
        """Set the addresses of the other peers, by id."""
        self._addresses = {peer: each for peer, each in sorted(addresses.items()) if each not in self._given}
        self._settled_for = None
        active = {address: each for address, each in self._members.items() if each.task is not None}
        new = {each: self._members.get(each, _Candidate()) for each in self._addresses.values()}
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

    def seek(self, peer: int, now: float) -> None:
        """Register at the forwarders of a peer for a while, so that `routes` can find it."""
        self._sought[peer] = now + SEEK_SECONDS

    def renew(self, now: float, direct: Iterable[int], indirect: Iterable[int]) -> None:
        """Start the registrations that are due, and end those that are no longer needed.

        Args:
            direct: The neighbours with a direct link. This peer registers at those of other groups, so that they can call it.
            indirect: The neighbours whose link is missing or forwarded.
        """
        for address, candidate in self._given.items():
            if candidate.task is None and candidate.retry_at <= now:
                self._start(address, candidate)
        self._indirect_since = {peer: self._indirect_since.get(peer, now) for peer in indirect}
        for peer, since in self._indirect_since.items():
            if now >= since + DIRECT_SECONDS:
                self.seek(peer, now)
        self._sought = {peer: until for peer, until in self._sought.items() if now < until}
        peers = {self._own.peer, *self._sought}
        foreign = {peer for peer in direct if peer // GROUP_SIZE != self._own.peer // GROUP_SIZE}
        if (peers, foreign) != self._settled_for:
            self._settled_for = (peers, foreign) if self._register(peers, foreign, now) else None

    def _register(self, peers: set[int], foreign: set[int], now: float) -> bool:
        """Register at the forwarders of `peers`, and at the members `foreign`. Return whether nothing is left to do."""
        failures = {address: each.num_failures for address, each in self._members.items() if each.retry_at <= now}
        chosen = choose_forwarders(peers, self._addresses, failures)
        chosen.update(self._addresses[peer] for peer in foreign if self._addresses.get(peer) in failures)
        num_connecting = sum(each.task is not None and each.update is None for each in self._members.values())
        registered = {address for address, each in self._members.items() if each.update is not None}
        for address, candidate in self._members.items():
            if candidate.task is None:
                if address in chosen and num_connecting < len(chosen):
                    num_connecting += 1
                    self._start(address, candidate)
            elif address not in chosen and chosen and chosen <= registered and not candidate.tunnels:
                candidate.task.cancel()
        return chosen == registered and len(failures) == len(self._members)

    async def close(self) -> None:
        tasks = [each.task for each in (self._given | self._members).values() if each.task is not None]
        await cancel_and_wait(tasks)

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
            candidate.num_failures += 1
            factor = 1 if address in self._given else candidate.num_failures
            candidate.retry_at = time.monotonic() + min(RETRY_SECONDS * factor, MAX_RETRY_SECONDS)
        finally:
            candidate.task = candidate.update = self._settled_for = None

    async def _stay_registered(self, channel: grpc.aio.Channel, candidate: _Candidate) -> None:
        register: grpc.aio.UnaryStreamMultiCallable[wire.Registration, wire.ForwarderUpdate] = channel.unary_stream(
            f"/{SERVICE}/Register", wire.Registration.SerializeToString, wire.ForwarderUpdate.FromString
        )
        tunnels = candidate.tunnels
        try:
            with heartbeats(channel):
                async for update in register(self._own):
                    candidate.update, candidate.num_failures = update, 0
                    for token in update.tokens[: MAX_TUNNELS - len(tunnels)]:
                        tunnels.add(task := asyncio.create_task(self._accept(channel, token)))
                        task.add_done_callback(tunnels.discard)
        finally:
            await cancel_and_wait(tunnels)

    async def _accept(self, channel: grpc.aio.Channel, token: str) -> None:
        with suppress(OSError), open_stream(channel, "Accept", token) as stream:
            ends = await asyncio.open_connection("127.0.0.1", await self._local_port(), limit=CHUNK_BYTES)
            with closing(SocketStream(*ends)) as socket:
                await splice(socket, stream)
