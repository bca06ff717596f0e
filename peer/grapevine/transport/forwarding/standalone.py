"""A forwarder that is not a peer. It needs neither torch nor the data, and keeps nothing over a restart.

Scripts find their run through its registered peers. If it has none, it allows one script to begin a new run.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc

from grapevine.members.deadlines import PRESETS
from grapevine.security.certificates import Credentials
from grapevine.transport.forwarding.forwarder import MAX_CALLS, Forwarder
from grapevine.transport.grpc_channel import PACKAGE_SERVICE
from grapevine.transport.grpc_server import Handshakes, start_server, stop_server
from grapevine.transport.grpc_stream import Context
from grapevine.wire import gossip_pb2 as wire

#: After a forwarder restarts, the peers of an active run register again within this time. A phase change may take twice as long.
RETURN_SECONDS: Final = 4.0
#: A script that may begin a run has this long to register.
CLAIM_SECONDS: Final = 30.0


class StandaloneForwarder(Forwarder):
    """The service behind `grapevine forward`.

    Attributes:
        port: Where it listens.
        handshakes: Counts the clients that do not authenticate.
    """

    def __init__(self, credentials: Credentials, on_refused: Callable[[str], object], wait_seconds: float) -> None:
        super().__init__(credentials, on_refused)
        self.port = 0
        self.handshakes = Handshakes()
        self._opens_at = time.monotonic() + wait_seconds
        self._claimed_at = -math.inf

    def claim(self, now: float) -> bool:
        """Try to reserve the right to begin a new run, and return whether that succeeded. Only one of several callers gets it."""
        is_claimed = self.vacated_at < self._claimed_at and now < self._claimed_at + CLAIM_SECONDS
        if self.peers or is_claimed or now < max(self._opens_at, self.vacated_at + 2 * RETURN_SECONDS):
            return False
        self._claimed_at = now
        return True

    async def wait_for_peers(self, until: float) -> None:
        while not self.peers and time.monotonic() < until:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    def rendezvous_handler(self) -> grpc.GenericRpcHandler:
        async def status(_request: bytes, context: Context) -> bytes:
            await self.refuse_if_revoked(context)
            return wire.StatusReply(only_forwards=True, forwarded_peers=self.peers).SerializeToString()

        async def claim(_request: bytes, context: Context) -> bytes:
            await self.refuse_if_revoked(context)
            return wire.ClaimReply(may_begin=self.claim(time.monotonic())).SerializeToString()

        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Status": grpc.unary_unary_rpc_method_handler(status),
            "Claim": grpc.unary_unary_rpc_method_handler(claim),
        }
        return grpc.method_handlers_generic_handler(PACKAGE_SERVICE, methods)


@asynccontextmanager
async def serve_forwarder(
    listen: str,
    credentials: Credentials,
    *,
    wait_seconds: float = RETURN_SECONDS,
    on_refused: Callable[[str], object] = lambda message: None,
) -> AsyncIterator[StandaloneForwarder]:
    """Run a forwarder inside a `with` block.

    Args:
        wait_seconds: How long it waits for the peers of an earlier run, before a new run may begin.

    Raises:
        OSError: If it can't listen.
    """
    forwarder = StandaloneForwarder(credentials, on_refused, wait_seconds)
    handlers = forwarder.handler(), forwarder.rendezvous_handler()
    server, forwarder.port = await start_server(
        listen, credentials, handlers, MAX_CALLS, PRESETS["wan"].least, forwarder.handshakes
    )
    try:
        yield forwarder
    finally:
        await stop_server(server, 0)
