"""Starts and stops a gRPC server that accepts only clients of its own cluster, and counts the others."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Final

import grpc
import grpc.aio

from grapevine.security.certificates import Credentials
from grapevine.transport.grpc_channel import HANDSHAKE_SECONDS, MAX_CONNECTIONS, listen_error, server_options
from grapevine.transport.grpc_stream import Context
from grapevine.transport.heartbeat import heartbeat_handler

#: How long a stopped server waits for its cancelled methods, in seconds.
CANCELLED_SECONDS: Final = 0.5
_KINDS: Final = ("unary_unary", "unary_stream", "stream_stream")
#: The name of the task that gRPC creates for each call. It inherits `_SERVER` from the start of its server.
_CALL_TASK: Final = "rpc_task"
_SERVER: Final = ContextVar[grpc.aio.Server]("server")


class Handshakes:
    """Counts the connections that make no authenticated request, such as those of a client without the secret.

    gRPC does not report a failed TLS handshake. So this class matches the handshakes that begin with the connections that make a call."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: deque[float] = deque()  # when the unmatched handshakes have begun
        self._clients: dict[str, None] = {}  # the addresses of recent authenticated connections
        self._num_failed = 0

    def begin(self) -> None:
        """Record a new connection. gRPC calls this in one of its own threads."""
        with self._lock:
            self._expire(now := time.monotonic())
            self._open.append(now)

    def authenticate(self, client: str, *, has_checked: bool) -> None:
        """Record a call from this address and port.

        Args:
            has_checked: Whether the client has first fetched the certificate (pinning.py).
        """
        with self._lock:
            if client in self._clients:
                return
            self._clients[client] = None
            if len(self._clients) > MAX_CONNECTIONS:
                del self._clients[next(iter(self._clients))]
            for _ in range(min(1 + has_checked, len(self._open))):
                self._open.pop()

    def num_failed(self, now: float) -> int:
        with self._lock:
            self._expire(now)
            return self._num_failed

    def _expire(self, now: float) -> None:
        while self._open and (self._open[0] + HANDSHAKE_SECONDS < now or len(self._open) > MAX_CONNECTIONS):
            self._open.popleft()
            self._num_failed += 1


class _Recording(grpc.GenericRpcHandler):
    """Passes the client of each call to `Handshakes`."""

    def __init__(self, handler: grpc.GenericRpcHandler, handshakes: Handshakes, credentials: Credentials) -> None:
        self._handler, self._handshakes, self._credentials = handler, handshakes, credentials

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        if (method := self._handler.service(details)) is None:
            return None
        kind = next(each for each in _KINDS if getattr(method, each))

        async def answer(request: Any, context: Context) -> Any:
            self._handshakes.authenticate(context.peer(), has_checked=self._credentials.has_revocation_list())
            return await getattr(method, kind)(request, context)

        return getattr(grpc, f"{kind}_rpc_method_handler")(
            answer, method.request_deserializer, method.response_serializer
        )


async def start_server(
    listen: str,
    credentials: Credentials,
    handlers: Sequence[grpc.GenericRpcHandler],
    max_calls: int,
    timeout: float | None,
    handshakes: Handshakes,
) -> tuple[grpc.aio.Server, int]:
    """Return a running server and its port. Raises OSError.

    Args:
        max_calls: The limit for concurrent calls. One is added for the heartbeats of each possible connection.
        timeout: The connection timeout in seconds, or None for a server behind tunnels, which sends no keepalive pings.
    """
    server = grpc.aio.server(options=server_options(timeout), maximum_concurrent_rpcs=max_calls + MAX_CONNECTIONS)
    handlers = [*handlers, heartbeat_handler(credentials)]
    server.add_generic_rpc_handlers([_Recording(each, handshakes, credentials) for each in handlers])
    own = grpc.ssl_server_certificate_configuration(
        [(credentials.key, credentials.certificate)], credentials.authorities
    )
    fetch: Any = (
        handshakes.begin
    )  # gRPC asks for a newer certificate before each handshake, and None keeps the current one
    try:
        port = server.add_secure_port(
            listen, grpc.dynamic_ssl_server_credentials(own, fetch, require_client_authentication=True)
        )
    except RuntimeError:
        raise listen_error(listen) from None
    with _SERVER.set(server):
        await server.start()
    return server, port


async def stop_server(server: grpc.aio.Server, grace: float) -> None:
    """Stop a server, and wait for the methods that it cancels after `grace` seconds.

    `Server.stop` returns before they end. gRPC prints tracebacks if the event loop closes just as one of them returns.
    """
    await server.stop(grace)
    own = (task for task in asyncio.all_tasks() if task.get_context().get(_SERVER) is server)
    if calls := [task for task in own if task.get_name() == _CALL_TASK]:
        await asyncio.wait(calls, timeout=CANCELLED_SECONDS)
