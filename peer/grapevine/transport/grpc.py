"""`GrpcTransport`: connects peers over gRPC. Its server also answers requests for the status and the training state of a peer.

Each pair of peers has one gRPC channel with two streams that stay open: `Control` transfers control messages as protobuf, and `Exchange`
transfers vectors as binary frames. The connecting peer first performs the handshake on `Control`. Then it opens `Exchange` and presents the
session token that it received in the handshake. From the token, the accepting peer determines the link to which the stream belongs. Between
peers on one host, a local connection (local.py) replaces the `Exchange` stream.

gRPC passes the messages of both streams on as bytes, without parsing them. So the link can refuse a single invalid message. If gRPC parsed
the messages, an invalid one would end the stream.
"""

import asyncio
import contextlib
import errno
import secrets
import struct
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

import grpc
import grpc.aio
from google.protobuf.message import Message
from torch import Tensor

from grapevine.members.digest import NO_DIGEST
from grapevine.members.records import Member
from grapevine.members.run_id import id_of
from grapevine.security.certificates import Credentials, peer_name
from grapevine.security.keyring import is_local
from grapevine.system.address import Address, host_of
from grapevine.transport.base import READ_SECONDS, AnnounceExit, Listener, Transport
from grapevine.transport.client import PeerClient
from grapevine.transport.codec import DType, ExchangeKey, encode_frames
from grapevine.transport.exchange import byte_view
from grapevine.transport.forwarding.choice import GROUP_SIZE
from grapevine.transport.forwarding.fallback import Fallback
from grapevine.transport.forwarding.forwarder import MAX_CALLS, REVOCATION_SECONDS, Forwarder
from grapevine.transport.forwarding.registrations import Registrations, Route
from grapevine.transport.forwarding.tunnel import is_route, local_end, route_to
from grapevine.transport.grpc_channel import PACKAGE_SERVICE, open_channel, refusal_of
from grapevine.transport.grpc_server import Handshakes, start_server, stop_server
from grapevine.transport.grpc_stream import Call, Context, GrpcStream, certificate_names, client_certificate, end
from grapevine.transport.handshake import Handshake, Identity, Refusal
from grapevine.transport.heartbeat import beat, heartbeats, serve_heartbeats
from grapevine.transport.local import LocalConnection, LocalSocket, connect_local
from grapevine.transport.message_stream import SlowNetwork, StreamClosed
from grapevine.transport.pinning import REVOKED, certificate_to_pin, revoked_server
from grapevine.transport.records import to_wire, valid_members
from grapevine.wire import gossip_pb2 as wire

CONTROL: Final = f"/{PACKAGE_SERVICE}/Control"
EXCHANGE: Final = f"/{PACKAGE_SERVICE}/Exchange"
WATCH: Final = f"/{PACKAGE_SERVICE}/Watch"
STATUS: Final = f"/{PACKAGE_SERVICE}/Status"
SESSION_KEY: Final = "grapevine-session-bin"
MAX_SNAPSHOTS: Final = 2
"""The limit for concurrent downloads of the state. Each download needs a copy in memory."""

SPARE_CALLS: Final = 1024
"""How many requests and handshakes the server accepts at the same time, in addition to the calls of the links."""

SNAPSHOT_WRITE_SECONDS: Final = 60.0
"""The time limit for sending one frame of a snapshot, after which the call ends. A frame has up to 2 MiB, and connections can be slow."""

ROUTING_SECONDS: Final = 0.25
"""How often a peer renews its registrations at forwarders, and looks for routes that can replace missing links."""

type ExpectedStreams = dict[int, "asyncio.Future[GrpcStream | LocalConnection]"]
"""The streams for vectors that remote peers will open after their handshakes, by session token."""

_TOKEN = struct.Struct("<Q")


class PeerService(Protocol):
    """Answers the requests that other processes send to a peer, on the event loop. The daemon implements it."""

    def status(self) -> wire.StatusReply: ...

    def introduce(self, member: Member) -> Sequence[Member]:
        """Store the record of another peer, to which there may be no link yet. Return all records, that of this peer first."""

    def on_caller(self, member: Member, run: str) -> None:
        """Handle each peer that introduces itself, before `introduce`. It may belong to another run."""

    def invitation(self, client: int = 0) -> wire.Invitation: ...

    def evict(self, order: wire.Eviction) -> str:
        """Carry out an eviction. Return why that is refused, or ""."""

    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None:
        """Return the training state as a packed `Snapshot` [n bytes] that never changes, or None. This may wait for the end of a round.

        Args:
            of_script: Return the state that the script of this peer has last saved instead.
        """

    async def answer(self, question: bytes, /) -> Tensor | None:
        """Return the reply to `PeerClient.ask_script` as bytes [n], or None."""

    async def script_weights(self) -> Tensor | None:
        """Return the packed weights of this peer's script [n bytes] after its next step, or None."""


class GrpcTransport(Transport):
    """A transport over gRPC with mutual TLS.

    Args:
        listen: The "host:port" at which other peers can connect to this one. Port 0 selects a free port.
        forwarders: The addresses of forwarders to register at, in addition to other peers (forwarding/).
    """

    def __init__(
        self,
        identity: Identity,
        listen: str,
        *,
        service: PeerService,
        credentials: Credentials,
        timeout: float = 2.0,
        network: SlowNetwork | None = None,
        forwarders: Sequence[str] = (),
    ) -> None:
        super().__init__(identity, timeout=timeout, network=network)
        self._timeout = timeout
        self._listen = listen
        self._service = service
        self._credentials = credentials
        self.authorities = credentials.authorities
        self._server: grpc.aio.Server | None = None
        self._tunnel_server: asyncio.Task[tuple[grpc.aio.Server, int]] | None = None
        self._handshakes = Handshakes()
        self._forwarder = Forwarder(
            credentials,
            lambda message: self._listener.on_refused(None, "forwarding", message),
            identity.run,
            identity.peer,
            identity.run_id,
        )
        own = wire.Registration(run=identity.run, peer=identity.peer, run_id=identity.run_id.tokens)
        identity.run_id.on_set.append(lambda: own.run_id.extend(identity.run_id.tokens))
        self._registrations = Registrations(own, credentials, timeout, forwarders, self._tunnel_port)
        self._routing: asyncio.Task[None] | None = None
        self._hidden: set[int] = set()  # peers whose address was unreachable when their last link came up
        self._tls_refused: set[int] = set()  # peers whose TLS error has been reported already
        self._expected_streams: ExpectedStreams = {}
        self._local_socket = LocalSocket(self._expected_streams)
        self._snapshots = asyncio.Semaphore(MAX_SNAPSHOTS)

    async def start(self, listener: Listener) -> str:
        self._listener = listener
        self._server, port = await self._start_server(self._listen, self._timeout)
        if self._slow_network is None and sys.platform == "linux":
            await self._local_socket.start()
        self._listen = str(Address(host_of(self._listen), port))
        return self._listen

    def set_members(self, addresses: Mapping[int, str]) -> None:
        own = addresses.get(self.identity.peer)
        self._registrations.set_members(
            {peer: each for peer, each in addresses.items() if each != own and not is_local(each)}
        )
        if self._routing is None and self._server is not None and self._registrations.has_candidates:
            self._routing = self._spawn(self._keep_routing(), "route through forwarders")

    def donor(self, address: str, peer: int) -> PeerClient:
        routes = [each.address for each in self._registrations.routes(peer)]
        if peer in self._forwarder.peers:
            here = self._listen.replace("0.0.0.0:", "127.0.0.1:") if self._listen.startswith("0.") else self._listen
            routes.append(route_to(peer, here.replace("[::]", "[::1]")))
        link = self._links.get(peer)
        if link is None:
            self._registrations.seek(peer, time.monotonic())
        if routes and link is not None and self._is_hidden(link.session):
            routes.append(address)
            address = routes.pop(0)
        client = PeerClient(address, self._credentials)
        client.on_revoked = partial(self._report_refusal, peer)
        if routes:  # hosts behind different routers can have the same address
            client.name, client.fallbacks = peer_name(peer), routes[:2]
        return client

    def _is_hidden(self, session: Handshake) -> bool:
        """Return whether a link shows that the remote peer's address is unreachable. The peer with the lower id dials first."""
        return bool(session.forwarder) or (session.peer > self.identity.peer and not session.is_from_lower)

    def has_route(self, peer: int) -> bool:
        return peer in self._forwarder.peers or bool(self._registrations.routes(peer))

    async def is_silent(self, address: str, peer: int) -> bool:
        if peer in self._hidden or is_route(address):  # its address never answered
            return False
        try:
            async with asyncio.timeout(self._timeout):
                _, writer = await asyncio.open_connection(*Address.parse(address))
        except OSError as error:
            return isinstance(error, TimeoutError) or error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH)
        except ValueError:  # the address is invalid
            return False
        writer.close()
        return False

    def num_unauthenticated(self) -> int:
        return self._handshakes.num_failed(time.monotonic())

    async def stop(self, announce_exit: AnnounceExit | None = None) -> None:
        if self._routing is not None:
            self._routing.cancel()
        await super().stop(announce_exit)
        await self._registrations.close()
        await self._forwarder.drain(READ_SECONDS)
        self._local_socket.close()
        if self._tunnel_server is not None:
            with contextlib.suppress(OSError):
                await stop_server((await self._tunnel_server)[0], 0)
        if self._server is not None:
            await stop_server(self._server, 0.2)
            self._server = None

    @property
    def _handshake_seconds(self) -> float:
        """The time limit until both peers have accepted a new link. This needs at least eight round trips."""
        return 3 * self._timeout

    # connecting

    async def _keep_routing(self) -> None:
        """Connect through a forwarder to each neighbour without a link. Direct attempts continue, and a direct link takes precedence."""
        fallback, attempts = Fallback(self.identity.peer), dict[int, asyncio.Task[None]]()

        async def connect(peer: int, route: Route) -> None:
            try:
                async with local_end(route.address, self._credentials, self._timeout) as address:
                    await self._connect_once(peer, address, route.forwarder)
            finally:
                del attempts[peer]

        try:
            while True:
                direct = {peer for peer, link in self._links.items() if not link.session.forwarder}
                self._registrations.renew(now := time.monotonic(), direct, self._addresses.keys() - direct)
                missing = self._addresses.keys() - self._links.keys() - attempts.keys()
                missing -= set(self._forwarder.peers)  # these peers can connect directly
                for peer, route in fallback.choose({j: self._registrations.routes(j) for j in missing}, now).items():
                    attempts[peer] = self._spawn(connect(peer, route), f"connect to {route.address}")
                await asyncio.sleep(ROUTING_SECONDS)
        finally:
            for peer in attempts.keys() - self._links.keys():
                attempts[peer].cancel()

    async def _connect_once(self, peer: int, address: str, forwarder: str = "") -> bool:
        try:
            pinned = await certificate_to_pin(address, self._credentials, self._handshake_seconds)
        except OSError as error:
            self._report_once(peer, refusal_of(address, str(error)))
            return False
        if self._credentials.is_revoked(pinned):
            self._report_once(peer, Refusal("revoked", revoked_server(address)))
            return False
        async with contextlib.AsyncExitStack() as cleanup:
            channel = open_channel(
                address, self._credentials, peer_name(peer), self._timeout, pinned, is_tunneled=bool(forwarder)
            )
            cleanup.push_async_callback(channel.close)
            try:
                async with asyncio.timeout(self._handshake_seconds):
                    await self._wait_until_connected(channel, peer, address)
                    control = GrpcStream(channel.stream_stream(CONTROL)(wait_for_ready=True))
                    cleanup.callback(control.close)
                    session = await self._handshake(control, peer, secrets.randbits(64), forwarder=forwarder)
                    if session is None:
                        return False
                    frames = await self._open_frames(channel, session)
                    cleanup.callback(frames.close)
                self._tls_refused.discard(peer)
                # With shared memory, no data delays gRPC's pings, which cost less CPU time than heartbeats.
                if isinstance(frames, GrpcStream) and not forwarder:
                    cleanup.enter_context(heartbeats(channel))
                # Behind a loopback port may be a tunnel, in which the watch would queue behind the vectors.
                if isinstance(frames, GrpcStream) and not is_local(address):
                    cleanup.callback(self._spawn(self._open_watch(session, address, pinned), f"watch {peer}").cancel)
                await self._run_streams(session, control, frames, pinned)
            except StreamClosed:
                if self._credentials.revocations is not None:  # the remote peer may have a newer list
                    await self._report_tls_error(channel, peer, address)
                return False
            except TimeoutError:
                return False
        return True

    async def _open_frames(self, channel: grpc.aio.Channel, session: Handshake) -> GrpcStream | LocalConnection:
        """Open the connection for vectors: a local one if that is possible. Raises `StreamClosed` if the remote peer refuses it."""
        has_socket = session.socket_name and self._local_socket.name
        if has_socket and (local := await connect_local(session.socket_name, session.tag_out)) is not None:
            return local
        call: Call = channel.stream_stream(EXCHANGE)(metadata=((SESSION_KEY, _TOKEN.pack(session.tag_out)),))
        await call.initial_metadata()
        if call.done():
            raise StreamClosed("the remote peer refused the stream")
        return GrpcStream(call)

    async def _open_watch(self, session: Handshake, address: str, pinned: bytes | None) -> None:
        """Run the second connection of a link, which detects a lost peer during a transfer (heartbeat.py)."""
        async with open_channel(address, self._credentials, peer_name(session.peer), self._timeout, pinned) as channel:
            metadata = ((SESSION_KEY, _TOKEN.pack(session.tag_out)),)
            stream = GrpcStream(channel.stream_stream(WATCH)(metadata=metadata, wait_for_ready=True))
            await beat(stream, partial(self._close_silent_link, _TOKEN.pack(session.tag_in)))

    def _close_silent_link(self, token: object) -> None:
        for link in list(self._links.values()):
            if _TOKEN.pack(link.session.tag_in) == token:
                link.close("the remote peer does not answer")

    async def _run_streams(
        self, session: Handshake, control: GrpcStream, frames: GrpcStream | LocalConnection, certificate: bytes | None
    ) -> None:
        """Run a link until it ends.

        Args:
            certificate: The remote peer's certificate, if it is known.
        """
        (self._hidden.add if self._is_hidden(session) else self._hidden.discard)(session.peer)
        with contextlib.ExitStack() as cleanup:
            if self._credentials.revocations is not None:
                cleanup.callback(self._spawn(self._close_when_revoked(session, certificate), "check revocation").cancel)
            if isinstance(frames, LocalConnection):
                await self._run_link(session, control, frames.frames, "local", local_control=frames)
            else:
                await self._run_link(session, control, frames, "grpc", frames.over)

    async def _close_when_revoked(self, session: Handshake, certificate: bytes | None) -> None:
        while True:
            await asyncio.sleep(REVOCATION_SECONDS)
            link = self._links.get(session.peer)
            if link is None or link.session is not session:
                continue
            if self._credentials.is_revoked(certificate):
                self._remove_link(link, "its certificate is revoked")
                self._report_revoked(session.peer)
            elif certificate is None and self._credentials.has_revocation_list():
                self._remove_link(link, "reconnecting to check its certificate against the new revocation list")

    def _report_revoked(self, peer: int | None) -> None:
        owner = "a client" if peer is None else f"peer {peer}"
        self._listener.on_refused(peer, "revoked", f"the certificate of {owner} is revoked")

    async def _wait_until_connected(self, channel: grpc.aio.Channel, peer: int, address: str) -> None:
        """Wait until the channel is connected. Meanwhile, report TLS errors, for instance because the remote peer has another secret."""
        while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
            if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                await self._report_tls_error(channel, peer, address)
            await channel.wait_for_state_change(state)

    async def _report_tls_error(self, channel: grpc.aio.Channel, peer: int, address: str) -> None:
        """Notify the listener why TLS fails on a channel. gRPC reports the reason only as the error of a call, so make one."""
        try:
            status: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(STATUS)
            await status(b"", timeout=self._handshake_seconds)
        except grpc.aio.AioRpcError as error:
            self._report_once(peer, refusal_of(address, error.details() or ""))

    def _report_once(self, peer: int, refusal: Refusal | None) -> None:
        if refusal is not None and peer not in self._tls_refused:
            self._tls_refused.add(peer)
            self._listener.on_refused(peer, refusal.field, refusal.message)

    # accepting

    async def _start_server(self, listen: str, timeout: float | None) -> tuple[grpc.aio.Server, int]:
        handlers, max_calls = (
            (self._methods(), self._forwarder.handler()),
            2 * self.identity.max_peers + SPARE_CALLS + MAX_CALLS,
        )
        return await start_server(listen, self._credentials, handlers, max_calls, timeout, self._handshakes)

    async def _tunnel_port(self) -> int:
        """Return the port of a second server for forwarded connections, which sends no keepalive pings."""
        if self._tunnel_server is None:
            self._tunnel_server = asyncio.create_task(self._start_server("127.0.0.1:0", None))
        try:
            return (await asyncio.shield(self._tunnel_server))[1]
        except OSError:
            self._tunnel_server = None  # the next tunnel tries again
            raise

    def _methods(self) -> grpc.GenericRpcHandler:
        def checked(answer: Callable[[Any, Context], Awaitable[Any]]) -> Any:
            async def check_and_answer(request: Any, context: Context) -> Any:
                await self._refuse_if_revoked(context)
                return await answer(request, context)

            return check_and_answer

        def unary(answer: Any, request: type[Message], reply: type[Message]) -> grpc.RpcMethodHandler[Any, Any]:
            return grpc.unary_unary_rpc_method_handler(checked(answer), request.FromString, reply.SerializeToString)

        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Control": grpc.stream_stream_rpc_method_handler(checked(self._control)),
            "Exchange": grpc.stream_stream_rpc_method_handler(checked(self._exchange)),
            "Watch": grpc.stream_stream_rpc_method_handler(checked(self._watch)),
            "Status": unary(self._status, wire.StatusRequest, wire.StatusReply),
            "Introduce": unary(self._introduce, wire.IntroduceRequest, wire.IntroduceReply),
            "Invite": unary(self._invite, wire.InviteRequest, wire.Invitation),
            "Evict": unary(self._evict, wire.Eviction, wire.EvictReply),
            "Snapshot": grpc.unary_stream_rpc_method_handler(checked(self._snapshot), wire.SnapshotRequest.FromString),
        }
        return grpc.method_handlers_generic_handler(PACKAGE_SERVICE, methods)

    async def _refuse_if_revoked(self, context: Context) -> None:
        if self._credentials.is_revoked(client_certificate(context)):
            names = certificate_names(context)
            self._report_revoked(next((i for i in range(self.identity.max_peers) if peer_name(i) in names), None))
            await end(context, grpc.StatusCode.PERMISSION_DENIED, REVOKED)

    async def _control(self, _requests: AsyncIterator[bytes], context: Context) -> None:
        """Handle a connection that a remote peer has opened: perform the handshake, and run the link until it ends."""
        control, token = GrpcStream(context), secrets.randbits(64)
        # Add this entry before the handshake, because the remote peer can open its `Exchange` stream before this peer has read its verdict.
        frame_stream = self._expected_streams[token] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(self._handshake_seconds):
                name, names = self._local_socket.name, certificate_names(context)
                session = await self._handshake(control, None, token, socket_name=name, certificate_names=names)
                if session is None:
                    return
                frames = await frame_stream
            await self._run_streams(session, control, frames, client_certificate(context))
        except StreamClosed:
            return
        except TimeoutError:
            self._listener.on_dropped(None, "silent")
            why = f"the handshake was not complete after {self._handshake_seconds:g} s"
            await end(context, grpc.StatusCode.DEADLINE_EXCEEDED, why)
        finally:
            self._expected_streams.pop(token, None)
            if not frame_stream.cancel() and not frame_stream.cancelled():
                frame_stream.result().close()

    async def _exchange(self, _requests: AsyncIterator[bytes], context: Context) -> None:
        token = dict(context.invocation_metadata() or ()).get(SESSION_KEY)
        expected = None
        if isinstance(token, bytes) and len(token) == _TOKEN.size:
            expected = self._expected_streams.pop(_TOKEN.unpack(token)[0], None)
        if expected is None or expected.done():
            self._listener.on_dropped(None, "token")
            await end(context, grpc.StatusCode.PERMISSION_DENIED, "there is no link with this session token")
        await context.send_initial_metadata(())
        frames = GrpcStream(context)
        expected.set_result(frames)
        await frames.over

    async def _watch(self, _requests: AsyncIterator[bytes], context: Context) -> None:
        token = dict(context.invocation_metadata() or ()).get(SESSION_KEY)
        await serve_heartbeats(context, self._credentials, partial(self._close_silent_link, token))

    async def _status(self, _request: wire.StatusRequest, _context: Context) -> wire.StatusReply:
        reply = self._service.status()
        reply.forwarded_peers[:] = self._forwarder.peers
        if reply.num_peers > GROUP_SIZE:
            for neighbor in reply.neighbors:
                if routes := self._registrations.routes(neighbor.peer):
                    reply.routes[neighbor.peer] = routes[0].address
        return reply

    async def _invite(self, request: wire.InviteRequest, _context: Context) -> wire.Invitation:
        return self._service.invitation(request.client)

    async def _evict(self, order: wire.Eviction, _context: Context) -> wire.EvictReply:
        return wire.EvictReply(refusal=self._service.evict(order))

    async def _introduce(self, request: wire.IntroduceRequest, context: Context) -> wire.IntroduceReply:
        members = valid_members([request.member], self.identity.max_peers)
        if members and peer_name(members[0].slot) in certificate_names(context):
            self._service.on_caller(members[0], request.run)
        if request.run != self.identity.run or not members:
            await end(context, grpc.StatusCode.FAILED_PRECONDITION, f"this peer belongs to run {self.identity.run!r}")
        if not self.identity.run_id.admits(id_of(request.run_id), members[0].process):
            await end(context, grpc.StatusCode.FAILED_PRECONDITION, "this peer belongs to another run with this name")
        if peer_name(members[0].slot) not in certificate_names(context):
            await end(context, grpc.StatusCode.PERMISSION_DENIED, "the certificate names another peer")
        answer = self._service.introduce(members[0])
        return wire.IntroduceReply(members=to_wire(member._replace(digest=NO_DIGEST) for member in answer).members)

    async def _snapshot(self, request: wire.SnapshotRequest, context: Context) -> None:
        if self._snapshots.locked():
            why = "it is already sending too many snapshots; try again later"
            await end(context, grpc.StatusCode.RESOURCE_EXHAUSTED, why)
        try:
            async with self._snapshots:
                if request.complete:
                    state = await self._service.complete_snapshot(of_script=request.of_script)
                elif request.question:
                    state = await self._service.answer(request.question)
                else:
                    state = await self._service.script_weights()
                if state is None:
                    await end(context, grpc.StatusCode.FAILED_PRECONDITION, "it currently has no state to copy")
                for message in encode_frames(ExchangeKey(0, 0), request.tag, byte_view(state), DType.BYTES):
                    await self._refuse_if_revoked(context)
                    async with asyncio.timeout(SNAPSHOT_WRITE_SECONDS):
                        await context.write(message)
        except TimeoutError:
            await end(context, grpc.StatusCode.DEADLINE_EXCEEDED, "the client did not read the snapshot in time")
        finally:
            state = None  # a traceback must not keep the copy
