"""The service that joins two streams into a tunnel. Every peer offers it, and so does `grapevine forward`.

A forwarder never opens a connection. It asks a registered peer to open one, so it can reach nothing but members of its cluster."""

import asyncio
import math
import secrets
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

import grpc

from grapevine.members.run_id import RunId, id_of, is_same_run
from grapevine.security.certificates import Credentials, peer_name
from grapevine.transport.forwarding.tunnel import SERVICE, TARGET_KEY, splice
from grapevine.transport.grpc_stream import Context, GrpcStream, certificate_names, client_certificate, end
from grapevine.transport.pinning import REVOKED
from grapevine.wire import gossip_pb2 as wire

#: A full mesh of 32 peers needs 496 tunnels.
MAX_TUNNELS: Final = 1024
MAX_REGISTRATIONS: Final = 2048
#: The maximum number of concurrent gRPC calls at a forwarder.
MAX_CALLS: Final = 2 * MAX_TUNNELS + MAX_REGISTRATIONS
#: How long a peer may take to read an update, or to open its end of a tunnel.
ACCEPT_SECONDS: Final = 10.0
#: How often open streams are checked against the revocation list.
REVOCATION_SECONDS: Final = 1.0


@dataclass(eq=False, slots=True)
class _Registration:
    """A peer that is registered at this forwarder.

    Attributes:
        tokens: The tokens of the tunnels that the peer has not been asked to accept yet.
    """

    peer: int
    run: str
    tokens: set[str] = field(default_factory=set)
    has_news: asyncio.Event = field(default_factory=asyncio.Event)


class Forwarder:
    """Serves the `Forwarding` service of gossip.proto. Its server has checked the certificate of each client.

    Args:
        on_refused: Called with a message for each request that is not allowed.
        run: The only run whose peers may register. If None, the first peer determines the run, until all peers have left.
        peer: The id of the peer that forwards; None for a standalone forwarder.
        run_id: That of the peer that forwards.

    Attributes:
        vacated_at: When a registration has last ended (`time.monotonic`).
    """

    def __init__(
        self,
        credentials: Credentials,
        on_refused: Callable[[str], object],
        run: str | None = None,
        peer: int | None = None,
        run_id: RunId | None = None,
    ) -> None:
        self._run_id = run_id or RunId()
        self.num_tunnels = 0
        self.vacated_at = -math.inf
        self._credentials, self._on_refused, self._run, self._peer = credentials, on_refused, run, peer
        self._registrations: list[_Registration] = []
        self._awaited: dict[str, asyncio.Future[tuple[GrpcStream, Context]]] = {}  # by token

    @property
    def peers(self) -> list[int]:
        """The registered peers, the oldest one first."""
        return list(dict.fromkeys(each.peer for each in self._registrations))

    def handler(self) -> grpc.GenericRpcHandler:
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Register": grpc.unary_stream_rpc_method_handler(
                self._register, wire.Registration.FromString, wire.ForwarderUpdate.SerializeToString
            ),
            "Connect": grpc.stream_stream_rpc_method_handler(self._connect),
            "Accept": grpc.stream_stream_rpc_method_handler(self._accept),
        }
        return grpc.method_handlers_generic_handler(SERVICE, methods)

    async def drain(self, seconds: float) -> None:
        """Wait at most this long until all tunnels have ended, so that other peers can finish their last exchange."""
        until = time.monotonic() + seconds
        while self.num_tunnels and time.monotonic() < until:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def refuse_if_revoked(self, context: Context) -> None:
        if self._is_revoked(context):
            await self._refuse(context, REVOKED)

    async def _register(self, request: wire.Registration, context: Context) -> None:
        await self.refuse_if_revoked(context)
        if peer_name(request.peer) not in certificate_names(context):
            await self._refuse(context, f"the certificate is not that of peer {request.peer}")
        run = request.run.partition("-phase-")[0]
        has_other_run = any(each.run != run for each in self._registrations)
        has_other_run |= not is_same_run(self._run_id.tokens, id_of(request.run_id))
        if has_other_run or self._run not in (None, request.run) or request.peer == self._peer:
            await end(context, grpc.StatusCode.FAILED_PRECONDITION, "it forwards only to the other peers of its run")
        if len(self._registrations) >= MAX_REGISTRATIONS:
            await self._refuse(context, f"the forwarder has {MAX_REGISTRATIONS} peers already")
        self._registrations.append(own := _Registration(request.peer, run))
        self._notify_all()
        try:
            while not self._is_revoked(context):
                with suppress(TimeoutError):
                    await asyncio.wait_for(own.has_news.wait(), REVOCATION_SECONDS)
                if own.has_news.is_set():
                    own.has_news.clear()
                    update = wire.ForwarderUpdate(forwarder=self._peer, peers=self.peers, tokens=own.tokens)
                    own.tokens.clear()
                    await asyncio.wait_for(context.write(update), ACCEPT_SECONDS)
        except TimeoutError:
            return  # the peer does not read; it registers again when it continues
        finally:
            self._registrations.remove(own)
            self.vacated_at = time.monotonic()
            self._notify_all()

    async def _connect(self, _requests: object, context: Context) -> None:
        await self.refuse_if_revoked(context)
        # If two processes have the same id, the older one keeps it until its connection ends.
        target = next((each for each in self._registrations if str(each.peer) == _target(context)), None)
        if target is None:
            await end(context, grpc.StatusCode.NOT_FOUND, "no such peer is registered at this forwarder")
        if self.num_tunnels >= MAX_TUNNELS:
            await self._refuse(context, f"the forwarder has {MAX_TUNNELS} tunnels already")
        token = secrets.token_hex(16)
        accepted = self._awaited[token] = asyncio.get_running_loop().create_future()
        target.tokens.add(token)
        target.has_news.set()
        self.num_tunnels += 1
        try:
            await asyncio.wait([accepted], timeout=ACCEPT_SECONDS)
            if accepted.done():
                await self._forward(context, *accepted.result())
        finally:
            self.num_tunnels -= 1
            target.tokens.discard(token)
            self._awaited.pop(token, None)
            if accepted.done():
                accepted.result()[0].close()

    async def _forward(self, client: Context, stream: GrpcStream, target: Context) -> None:
        copying = asyncio.create_task(splice(GrpcStream(client), stream))
        try:
            while not (copying.done() or stream.over.done() or self._is_revoked(client) or self._is_revoked(target)):
                await asyncio.wait([copying], timeout=REVOCATION_SECONDS)
        finally:
            copying.cancel()

    async def _accept(self, _requests: object, context: Context) -> None:
        await self.refuse_if_revoked(context)
        if (accepted := self._awaited.pop(_target(context), None)) is None:
            await end(context, grpc.StatusCode.NOT_FOUND, "no tunnel has this token")
        with closing(GrpcStream(context)) as stream:
            accepted.set_result((stream, context))
            await stream.over

    def _notify_all(self) -> None:
        for each in self._registrations:
            each.has_news.set()

    def _is_revoked(self, context: Context) -> bool:
        return self._credentials.revocations is not None and self._credentials.is_revoked(client_certificate(context))

    async def _refuse(self, context: Context, reason: str) -> NoReturn:
        self._on_refused(f"a request for forwarding was refused: {reason}")
        await end(context, grpc.StatusCode.PERMISSION_DENIED, reason)


def _target(context: Context) -> str:
    return str(dict(context.invocation_metadata() or ()).get(TARGET_KEY, ""))
