"""`PeerClient`: requests the status of a peer, or a copy of its training state."""

import asyncio
import secrets
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import Self

import grpc
import grpc.aio
from google.protobuf.message import Message

from grapevine.members.records import Member
from grapevine.security.certificates import ANY_MEMBER, Credentials
from grapevine.security.keyring import Keyring
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.transport.codec import DType, Malformed, decode
from grapevine.transport.forwarding.tunnel import is_route, local_end, route_to
from grapevine.transport.grpc_channel import PACKAGE_SERVICE, TUNNEL_FACTOR, open_channel, refusal_of
from grapevine.transport.handshake import Identity, Refusal
from grapevine.transport.heartbeat import heartbeats
from grapevine.transport.pinning import certificate_to_pin, revoked_server
from grapevine.transport.records import to_wire, valid_members
from grapevine.wire import gossip_pb2 as wire

#: The time limit for requests that a peer can answer at once.
REQUEST_SECONDS = 2.0
#: The usual time limit for one attempt to connect.
CONNECT_SECONDS = 2.0


class PeerUnreachable(Fatal):
    """Raised when a peer did not answer, or when its answer is invalid. The text is one sentence with the address of the peer."""

    def __init__(self, message: str) -> None:
        super().__init__(ExitCode.ABSENT, message)


class NotAdmitted(PeerUnreachable):
    """Raised when a peer and this process do not accept each other's certificates, usually because they have different secrets."""


class EmptyForwarder(PeerUnreachable):
    """Raised when a standalone forwarder answers, but has no peers.

    Args:
        keyring: The keyring that the forwarder accepted.
    """

    def __init__(self, address: str, keyring: Keyring) -> None:
        super().__init__(f"no peer is connected to the forwarder at {address}")
        self.keyring = keyring


async def connect(
    address: str, keyrings: Iterable[Keyring], timeout: float, *, connect_seconds: float | None = None
) -> tuple[PeerClient, wire.StatusReply]:
    """Return (a client for the peer at an address, its status). The secrets are tried in order, each for `timeout` seconds.

    At a standalone forwarder, this connects to its oldest peer. The fields of the status about forwarding are those of the forwarder.

    Args:
        connect_seconds: How much of this time the connection may need; by default all of it.
    """
    refusal = PeerUnreachable(f"there is no secret for the peer at {address}")
    for keyring in keyrings:
        client = PeerClient(address, keyring.credentials(), connect_seconds or timeout)
        try:
            status = await client.status(timeout)
            if status.only_forwards:
                if not (peers := status.forwarded_peers):
                    raise EmptyForwarder(address, keyring)
                await client.close()
                client = PeerClient(route_to(peers[0], address), client.credentials, connect_seconds or timeout)
                status = await client.status(timeout)
                status.only_forwards, status.forwarded_peers[:] = True, peers
            return client, status
        except BaseException as error:
            await client.close()
            if not isinstance(error, NotAdmitted):
                raise
            refusal = error
    raise refusal


class PeerClient:
    """An RPC client for one peer. It connects lazily, and must stay on one event loop. Failed requests raise PeerUnreachable.

    Args:
        connect_seconds: How long an attempt to connect may take, at least CONNECT_SECONDS. Then a request fails, even if it has time left.
        address: HOST:PORT, or a route through a forwarder.

    Attributes:
        fallbacks: Addresses to try in order if the first connection fails.
        name: What the certificate of the peer must contain.
        on_revoked: Called when a request fails because the certificate of either side is revoked.
        on_frame: Called when a part of a snapshot has arrived.
    """

    def __init__(self, address: str, credentials: Credentials, connect_seconds: float = 0.0) -> None:
        self.credentials = credentials
        self.on_revoked: Callable[[Refusal], None] = lambda refusal: None
        self.on_frame: Callable[[], object] = lambda: None
        self.name = ANY_MEMBER
        self.fallbacks: list[str] = []
        self._address = address
        self._dialed: str | None = None  # the address itself, or the local end of its route
        self._tunnel = AsyncExitStack()
        self._connect_seconds = max(connect_seconds, CONNECT_SECONDS)
        self._channel: grpc.aio.Channel | None = None
        self._pinned: bytes | None = None
        self._opening = asyncio.Lock()

    async def status(self, timeout: float = REQUEST_SECONDS) -> wire.StatusReply:
        return await self._call("Status", wire.StatusRequest(), wire.StatusReply, timeout)

    async def invitation(self, timeout: float = REQUEST_SECONDS, client: int = 0) -> wire.Invitation:
        return await self._call("Invite", wire.InviteRequest(client=client), wire.Invitation, timeout)

    async def evict(self, order: wire.Eviction, timeout: float = REQUEST_SECONDS) -> str:
        """Send an eviction order. Return why the peer refuses it, or ""."""
        return (await self._call("Evict", order, wire.EvictReply, timeout)).refusal

    async def claim(self) -> bool:
        """Ask a standalone forwarder whether this process may begin a run."""
        return (await self._call("Claim", wire.ClaimRequest(), wire.ClaimReply, REQUEST_SECONDS)).may_begin

    async def introduce(self, identity: Identity, member: Member) -> list[Member]:
        """Send the record of this peer. Return all records that the remote peer has, its own first."""
        record = to_wire([member]).members[0]
        request = wire.IntroduceRequest(run=identity.run, member=record, run_id=identity.run_id.tokens)
        reply = await self._call("Introduce", request, wire.IntroduceReply, REQUEST_SECONDS)
        return valid_members(reply.members, identity.max_peers)

    async def complete_snapshot(self, most: int, timeout: float = 30.0, *, of_script: bool = False) -> bytearray:
        """Return the training state as a packed `Snapshot` of at most `most` bytes.

        Args:
            timeout: How long to wait while no data arrives.
            of_script: Return the state that the peer's script last saved instead.
        """
        return await self._read_bytes(wire.SnapshotRequest(complete=True, of_script=of_script), most, timeout)

    async def stream_snapshot(self, consume: Callable[[memoryview, int], object], most: int, timeout: float) -> None:
        """Pass the bytes of `complete_snapshot` to `consume` in order, piece by piece, with their total number."""
        await self._read_snapshot(wire.SnapshotRequest(complete=True), consume, most, timeout)

    async def script_weights(self, most: int, timeout: float) -> bytearray:
        """Return the packed weights of the peer's script after its next step.

        Args:
            most: The size limit in bytes.
            timeout: How long to wait while no data arrives.
        """
        return await self._read_bytes(wire.SnapshotRequest(of_script=True), most, timeout)

    async def ask_script(self, question: bytes, most: int, timeout: float) -> bytearray:
        """Send an encoded request to the daemon of a script that uses gossip, and return the reply.

        Args:
            most: The reply's size limit in bytes.
            timeout: How long to wait while no data arrives.
        """
        return await self._read_bytes(wire.SnapshotRequest(of_script=True, question=question), most, timeout)

    async def _read_bytes(self, request: wire.SnapshotRequest, most: int, timeout: float) -> bytearray:
        content = bytearray()
        await self._read_snapshot(request, lambda piece, total: content.extend(piece), most, timeout)
        return content

    async def close(self) -> None:
        await self._close_channel()
        self._dialed = None
        await self._tunnel.aclose()

    async def _close_channel(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _call[Reply: Message](self, method: str, request: Message, reply: type[Reply], timeout: float) -> Reply:
        channel = await self._open_channel()
        call: grpc.aio.UnaryUnaryMultiCallable[Message, Reply] = channel.unary_unary(
            f"/{PACKAGE_SERVICE}/{method}", type(request).SerializeToString, reply.FromString
        )
        try:
            answer: Reply = await call(request, timeout=timeout)
        except grpc.aio.AioRpcError as error:
            raise self._explain(error, timeout) from error
        return answer

    async def _read_snapshot(
        self, request: wire.SnapshotRequest, consume: Callable[[memoryview, int], object], most: int, timeout: float
    ) -> None:
        """Receive a snapshot of at most `most` bytes, as `stream_snapshot` describes. The time limit is for each frame."""
        request.tag = secrets.randbits(64)
        channel = await self._open_channel()
        method: grpc.aio.UnaryStreamMultiCallable[wire.SnapshotRequest, bytes] = channel.unary_stream(
            f"/{PACKAGE_SERVICE}/Snapshot", wire.SnapshotRequest.SerializeToString
        )
        call = method(request)
        total = num_received = 0
        cleanup = ExitStack()
        try:
            cleanup.enter_context(heartbeats(channel))
            while True:
                async with asyncio.timeout(timeout):
                    message = await call.read()
                if not isinstance(message, bytes):  # the end of the stream
                    raise PeerUnreachable(f"the peer at {self._address} sent an incomplete snapshot")
                self._check_revocation()
                frame = decode(message, request.tag)
                if isinstance(frame, Malformed):
                    raise PeerUnreachable(f"the peer at {self._address} sent an invalid snapshot: {frame.reason}")
                total = total or frame.total
                if total > most:
                    sizes = f"{total:,} bytes, but at most {most:,} are expected"
                    raise PeerUnreachable(f"the peer at {self._address} has a state of {sizes}")
                for name, expected in (("dtype", DType.BYTES), ("total", total), ("offset", num_received)):
                    if getattr(frame, name) != expected:
                        raise PeerUnreachable(f"the peer at {self._address} sent an invalid snapshot: wrong {name}")
                consume(frame.payload, total)
                num_received += len(frame.payload)
                self.on_frame()
                if num_received == total:
                    return
        except TimeoutError:
            raise PeerUnreachable(f"the peer at {self._address} sent nothing for {timeout:g} s") from None
        except grpc.aio.AioRpcError as error:
            raise self._explain(error, timeout) from error
        finally:
            call.cancel()
            cleanup.close()

    async def _open_channel(self) -> grpc.aio.Channel:
        """Return the channel to the first address that works, or else to the last one."""
        async with self._opening:
            while self.fallbacks:
                with suppress(PeerUnreachable):
                    if await self._becomes_ready(await self._checked_channel()):
                        break
                await self.close()
                self._address = self.fallbacks.pop(0)
            channel = await self._checked_channel()
            if is_route(self._address):  # the time limit of a request does not allow for opening a tunnel
                await self._becomes_ready(channel)
            return channel

    async def _becomes_ready(self, channel: grpc.aio.Channel) -> bool:
        waiting = grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING
        with suppress(TimeoutError):
            async with asyncio.timeout(self._opening_seconds):
                while (state := channel.get_state(try_to_connect=True)) in waiting:
                    await channel.wait_for_state_change(state)
        return channel.get_state() is grpc.ChannelConnectivity.READY

    @property
    def _opening_seconds(self) -> float:
        return self._connect_seconds * (TUNNEL_FACTOR if is_route(self._address) else 1)

    async def _checked_channel(self) -> grpc.aio.Channel:
        """Return the channel. With a revocation list, first check the certificate of the peer, which may have a new one by now."""
        if self._dialed is None:
            self._dialed = await self._tunnel.enter_async_context(
                local_end(self._address, self.credentials, self._connect_seconds)
            )
        dialed = self._dialed
        is_ready = self._channel is not None and self._channel.get_state() is grpc.ChannelConnectivity.READY
        if not (is_ready and self._pinned) and (pinned := await self._fetch_certificate(dialed)) != self._pinned:
            await self._close_channel()
            self._pinned = pinned
        self._check_revocation()
        if self._channel is None:
            self._channel = open_channel(
                dialed,
                self.credentials,
                self.name,
                self._connect_seconds,
                self._pinned,
                is_tunneled=is_route(self._address),
            )
        return self._channel

    async def _fetch_certificate(self, dialed: str) -> bytes | None:
        try:
            return await certificate_to_pin(dialed, self.credentials, self._opening_seconds)
        except OSError as error:
            if (refusal := refusal_of(self._address, str(error))) is not None:
                raise NotAdmitted(refusal.message) from error
            raise PeerUnreachable(f"no peer answers at {self._address}") from error

    def _check_revocation(self) -> None:
        if self.credentials.is_revoked(self._pinned):
            self.on_revoked(Refusal("revoked", revoked_server(self._address)))
            raise NotAdmitted(revoked_server(self._address))

    def _explain(self, error: grpc.aio.AioRpcError, timeout: float) -> PeerUnreachable:
        code, address = error.code(), self._address
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            return PeerUnreachable(f"the peer at {address} did not answer within {timeout:g} s")
        if code is grpc.StatusCode.UNIMPLEMENTED:
            return PeerUnreachable(f"the server at {address} is not a Grapevine peer")
        if (refusal := refusal_of(address, error.details() or "")) is not None:
            if refusal.field == "revoked":
                self.on_revoked(refusal)
            return NotAdmitted(refusal.message)
        if code is grpc.StatusCode.UNAVAILABLE:
            return PeerUnreachable(f"no peer answers at {address}")
        return PeerUnreachable(f"the peer at {address} refused the request: {error.details()}")
