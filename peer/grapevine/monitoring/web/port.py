"""The port of a peer's web server. The server can start with the first client, because importing aiohttp would delay the first step."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib import import_module
from typing import TYPE_CHECKING

from grapevine.monitoring.web.cluster_monitor import ClusterMonitor

if TYPE_CHECKING:
    from grapevine.monitoring.web.server import Metrics


def listen(host: str, port: int) -> socket.socket:
    """Return a socket that listens on this port, or on any free port if it is 0. Raises OSError."""
    family, _, _, _, address = socket.getaddrinfo(
        host.strip("[]"), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )[0]
    is_dual = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
    return socket.create_server(address, family=family, dualstack_ipv6=is_dual)


@asynccontextmanager
async def serving(
    listener: socket.socket, monitor: ClusterMonitor, metrics: Metrics, tokens: Sequence[str], *, is_lazy: bool
) -> AsyncIterator[None]:
    """Run a `WebServer` inside a `with` block, and close the listener afterwards.

    Args:
        is_lazy: Whether to start the server only when a client connects.
    """

    async def start(client: socket.socket | None = None) -> None:
        from grapevine.monitoring.web.server import WebServer

        server = WebServer(monitor, metrics, tokens)
        opened.push_async_callback(server.stop)
        await server.start(listener, client)

    async def start_for_first_client() -> None:
        client = None
        listener.setblocking(False)
        with suppress(OSError):  # the server handles such errors for later clients
            client = opened.enter_context((await asyncio.get_running_loop().sock_accept(listener))[0])
        await asyncio.to_thread(import_module, "grapevine.monitoring.web.server")
        await start(client and socket.socket(fileno=client.detach()))

    async with AsyncExitStack() as opened:
        opened.enter_context(listener)
        starting = asyncio.create_task(start_for_first_client() if is_lazy else start())
        try:
            if not is_lazy:
                await starting
            yield
        finally:
            starting.cancel()
            await asyncio.wait([starting])
