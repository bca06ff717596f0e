"""The HTTP server of a peer. It serves the web page, the data of the page, and the metrics for Prometheus.

The server runs on the event loop of the peer, so clients must not be able to slow the peer down. Therefore these have limits: the number of
connections and event streams, the data that waits for a slow client, the time for a request, and the time to stop.
"""

import asyncio
import logging
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Protocol, cast

from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder

from grapevine.monitoring.web.cluster_monitor import ClusterMonitor, full_state, state_update
from grapevine.monitoring.web.connection import HEADERS, Access, Connection, text_response
from grapevine.monitoring.web.page import load_page

log = logging.getLogger("grapevine.web")

#: The limit for open event streams, over which the server sends updates to web pages. It refuses additional ones with status 503.
MAX_STREAMS: Final = 200

#: The number of seconds that a browser waits before it connects again.
RETRY_SECONDS: Final = 2

STREAM_HEADERS: Final = {"Content-Type": "text/event-stream; charset=utf-8", "X-Accel-Buffering": "no"}

#: The limit for open connections. At the limit, a new connection replaces the one that has waited longest for a request. So idle clients
#: can't keep others out. Event streams use up to MAX_STREAMS connections. The other connections are for short requests.
MAX_CONNECTIONS: Final = MAX_STREAMS + 56

#: Seconds between two updates of a page. In large clusters, peers publish their data less often, so the server also sends fewer updates.
UPDATE_SECONDS: Final = 1.0

#: A connection is closed if the client has not sent a complete request after this number of seconds.
REQUEST_SECONDS: Final = 30.0

#: How long the JSON of the full state is cached, in case many browsers connect at once.
FULL_STATE_SECONDS: Final = 0.25

#: A client is disconnected if it has not read all data that were sent to it after this number of seconds.
WRITE_SECONDS: Final = 10.0

#: When the server stops, responses in progress may take this number of seconds.
GRACE_SECONDS: Final = 0.5

#: A peer that exits cleanly waits for one more scrape, until this many seconds after the last one. Otherwise, the end of a run
#: would look like a crash of all peers (docker/prometheus/rules).
SCRAPE_SECONDS: Final = 7.0


def listen(host: str, port: int) -> socket.socket:
    """Return a socket that listens on this port, or on any free port if it is 0. Raises OSError."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    is_dual = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
    return socket.create_server(address, family=family, dualstack_ipv6=is_dual)


class Metrics(Protocol):
    """The metrics of the peer, which `/metrics` exports."""

    @property
    def registry(self) -> CollectorRegistry: ...

    def http_response(self, status: int) -> None:
        """Count an HTTP response with this status."""


class WebServer:
    """The HTTP server of one peer. Create, start and stop it on the same event loop.

    Args:
        tokens: The accepted read tokens. If empty, any local program may read.
    """

    def __init__(self, monitor: ClusterMonitor, metrics: Metrics, tokens: Sequence[str] = ()) -> None:
        self._monitor = monitor
        self._num_streams = 0
        self._last: bytes | None = None  # the last event of all streams; None until the server stops
        self._loop = asyncio.get_running_loop()
        self._update: asyncio.Future[bytes] = self._loop.create_future()  # the next event
        self._access = Access(tokens)
        self._metrics = metrics
        self._runner = self._make_runner()
        self._listener: asyncio.Server | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._cached = (-1.0, "")  # the time at which the complete state was converted to JSON, and the JSON
        self._waiting: dict[asyncio.Transport, float] = {}  # connections with unread data: since when they have it
        self._scraped = asyncio.Event()
        self._next_scrape = 0.0  # the time before which the next request of Prometheus is expected

    async def start(self, listener: socket.socket) -> None:
        """Serve the clients of a listening socket. `stop` closes it."""
        await self._runner.setup()
        self._listener = await self._loop.create_server(self._accept, sock=listener)
        self._tick()

    async def stop(self) -> None:
        """Send the final state to all pages, wait up to GRACE_SECONDS for responses in progress, then close all connections."""
        if (end := self._monitor.end()) is not None and end.how != "failed":
            self._scraped.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(self._next_scrape, self._monitor.scrape_by)):
                    await self._scraped.wait()
        if self._timer is not None:
            self._timer.cancel()
        if self._listener is not None:
            self._listener.close()
        self._last = server_sent("end", full_state(self._monitor))
        self._publish(self._last)
        transports = [connection.transport for connection in self._connections() if connection.transport is not None]
        try:
            async with asyncio.timeout(4 * GRACE_SECONDS):
                await self._runner.cleanup()
        except TimeoutError:
            log.warning("peer %d: the web server did not stop in time; its connections are cut", self._monitor.peer)
        for transport in transports:
            transport.abort()  # otherwise unread data would keep the connection open for ever

    # limits

    def _accept(self) -> asyncio.Protocol:
        """Return the object that handles a new connection. If too many connections are open, this object only sends an error."""
        server = self._runner.server
        if server is None or not self._make_room():
            self._metrics.http_response(503)
            return _TooManyConnections()
        return Connection(
            server,
            self._metrics.http_response,
            loop=self._loop,
            access_log=None,
            keepalive_timeout=REQUEST_SECONDS,
            lingering_time=GRACE_SECONDS,
        )

    def _make_room(self) -> bool:
        """Return whether one more connection is possible. If the limit is reached, first close the idle connection that has waited longest
        for a request. If there is none, return False."""
        connections = self._connections()
        if len(connections) < MAX_CONNECTIONS:
            return True
        idle = [connection for connection in connections if connection.is_idle]
        if not idle:
            return False
        min(idle, key=lambda connection: connection.waiting_since).force_close()
        return True

    def _connections(self) -> list[Connection]:
        """Return the open connections, in the order in which they were opened."""
        server = self._runner.server
        connections = server.connections if server is not None else []
        return [cast(Connection, connection) for connection in connections if connection.transport is not None]

    def _tick(self) -> None:
        """Send an update to all open pages, and schedule the next update."""
        self._timer = self._loop.call_later(max(UPDATE_SECONDS, self._monitor.every / 2), self._tick)
        self._disconnect_slow_readers()
        if self._num_streams:
            self._monitor.watch()
            self._publish(server_sent("update", state_update(self._monitor)))

    def _publish(self, update: bytes) -> None:
        self._update.set_result(update)
        self._update = self._loop.create_future()

    def _disconnect_slow_readers(self) -> None:
        now = self._loop.time()
        transports = [connection.transport for connection in self._connections()]
        waiting = [transport for transport in transports if transport and transport.get_write_buffer_size()]
        self._waiting = {transport: self._waiting.get(transport, now) for transport in waiting}
        for transport, since in self._waiting.items():
            if now - since >= WRITE_SECONDS:
                transport.abort()

    # responses

    def _make_runner(self) -> web.AppRunner:
        app = web.Application(middlewares=[self._respond], client_max_size=1024)
        app.on_response_prepare.append(self._on_response)
        app.router.add_get("/", self._page)
        app.router.add_get("/worker.js", self._worker)
        app.router.add_get("/healthz", self._health)
        app.router.add_get("/readyz", self._readiness)
        app.router.add_get("/metrics", self._export)
        app.router.add_get("/state", self._state)
        app.router.add_get("/events", self._events, allow_head=False)
        return web.AppRunner(app, handler_cancellation=True, shutdown_timeout=GRACE_SECONDS)

    async def _on_response(self, request: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(HEADERS)
        self._metrics.http_response(response.status)

    @web.middleware
    async def _respond(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        with cast(Connection, request.protocol).responding():
            refusal = None if request.path in ("/healthz", "/readyz") else self._access.refusal(request)
            return await handler(request) if refusal is None else refusal

    async def _health(self, request: web.Request) -> web.Response:
        """Return "ok", which shows that the event loop of the peer runs. A client needs no token for this path, so the response has no data
        of the run."""
        return text_response(200, "ok")

    async def _readiness(self, request: web.Request) -> web.Response:
        """Return "ok" while the peer trains and is healthy. This path needs no token either, so it names only the reasons."""
        if problems := self._monitor.problems():
            return text_response(503, ", ".join(problems))
        return text_response(200, "ok") if self._monitor.is_training else text_response(503, "not training")

    async def _page(self, request: web.Request) -> web.Response:
        page = load_page()
        headers = {"Content-Security-Policy": page.policy, "Content-Type": "text/html; charset=utf-8"}
        return web.Response(body=page.html, headers=headers)

    async def _worker(self, request: web.Request) -> web.Response:
        return web.Response(body=load_page().worker, content_type="text/javascript")

    async def _export(self, request: web.Request) -> web.Response:
        """Return the metrics in the format that the Accept header requests."""
        if "X-Prometheus-Scrape-Timeout-Seconds" in request.headers:
            self._next_scrape = self._loop.time() + SCRAPE_SECONDS
            self._scraped.set()
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        return web.Response(body=encode(self._metrics.registry), headers={"Content-Type": content_type})

    async def _state(self, request: web.Request) -> web.Response:
        await self._monitor.refresh()
        return web.json_response(text=full_state(self._monitor))  # as new as the metrics

    async def _events(self, request: web.Request) -> web.StreamResponse:
        """Respond with an event stream. Send events until the client disconnects or the server stops.

        A browser that still reads the previous update misses this one. Each update is complete without the ones before it."""
        if self._num_streams >= MAX_STREAMS:
            return text_response(503, f"{MAX_STREAMS} pages of this peer are already open, which is the limit")
        response = web.StreamResponse(headers=STREAM_HEADERS)
        self._num_streams += 1
        try:
            await response.prepare(request)
            await self._monitor.refresh()
            await response.write(
                f"retry: {RETRY_SECONDS * 1000}\n\n".encode() + server_sent("whole", self._full_state())
            )
            has_ended = False
            while not has_ended:
                update = await asyncio.shield(self._update) if self._last is None else self._last
                has_ended = update is self._last
                if request.transport is not None and not request.transport.get_write_buffer_size():
                    await response.write(update)
        except ConnectionError:
            pass  # the client has disconnected
        finally:
            self._num_streams -= 1
        return response

    def _full_state(self) -> str:
        """Return the complete state of the cluster as JSON. It can be up to FULL_STATE_SECONDS old."""
        created_at, state = self._cached
        if created_at < 0 or self._loop.time() - created_at >= FULL_STATE_SECONDS:
            self._cached = _, state = self._loop.time(), full_state(self._monitor)
        return state


def server_sent(name: str, data: str) -> bytes:
    """Encode a server-sent event of type `name`. `data` must be a single line."""
    return f"event: {name}\ndata: {data}\n\n".encode()


class _TooManyConnections(asyncio.Protocol):
    """Sends an error to a client that has connected although the limit for connections is reached. It does not read the request."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        client = cast(asyncio.Transport, transport)
        text = f"this peer is busy with {MAX_CONNECTIONS} requests, which is the limit; try again later\n"
        headers = {"Content-Type": "text/plain; charset=utf-8", "Connection": "close", **HEADERS}
        head = "HTTP/1.1 503 Service Unavailable\r\n" + "".join(
            f"{name}: {value}\r\n" for name, value in headers.items()
        )
        client.write(f"{head}Content-Length: {len(text)}\r\n\r\n{text}".encode())
        client.close()
