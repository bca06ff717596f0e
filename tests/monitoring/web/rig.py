"""Run the web server of a peer for tests, with the state of an example cluster. Also provide HTTP clients, some of which do not read the
answer."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from grapevine.assembly.parts import make_policy, make_schedule
from grapevine.gossip.core.coordination import Coordination
from grapevine.members.digest import Digest
from grapevine.members.records import Member, State
from grapevine.monitoring.prometheus_metrics import PeerMetrics
from grapevine.monitoring.web.cluster_monitor import ClusterMonitor
from grapevine.monitoring.web.server import WebServer, listen
from tests.daemon.rig import config
from tests.gossip.records import record
from tests.gossip.test_coordination import NullSender

TIMEOUT_SECONDS = 10.0

DIGEST = Digest(
    seconds=3.0,
    samples=400,
    samples_per_second=100.0,
    train_loss=0.5,
    computing=0.5,
    waiting=0.25,
    exchanging=0.125,
    mixing=0.0625,
    finished_fraction=1.0,
    closed_rounds={"quota": 9, "word": 3},
)


def member(peer: int, **values: Any) -> Member:
    """Return the record of a peer in the middle of a run. In such records, each peer publishes its state for the others. values: fields
    that differ from this example."""
    return record(peer, DIGEST, **{"version": 10, "round": 12, **values})


def make_monitor(num_peers: int = 4, **values: object) -> ClusterMonitor:
    """Return the object that provides the data for the web page of peer 0. The peers form a ring, and peer 0 has already received a record
    of every peer. values: options of the run."""
    chosen = config(peers=num_peers, topology="ring", **values)
    schedule, nowhere = make_schedule(chosen), NullSender()
    monitor = ClusterMonitor(0, chosen, schedule, lambda: DIGEST)
    peer = Coordination(0, schedule, make_policy(chosen, 0), nowhere, payload_means_closed=False, round_timeout=9.0)
    peer.round = 12
    peer.announce(State.TRAINING, monitor.now())
    for neighbor in (1, num_peers - 1):
        peer.link_up(neighbor, 0, monitor.now())
    peer.open(monitor.now())
    monitor._coordination = peer
    receive_records(monitor, *(member(peer) for peer in range(1, num_peers)))
    monitor._publish(peer, monitor.now())
    monitor.every = 0.0  # so that pages are updated every UPDATE_SECONDS, and not less often
    return monitor


def receive_records(monitor: ClusterMonitor, *members: Member) -> None:
    """Act as if peer 0 had received these records from peer 1, so that its web page is updated."""
    assert monitor._coordination is not None
    monitor.changed(monitor._coordination.receive_members(1, members, monitor.now()))


@dataclass
class RunningServer:
    """The running web server of a peer at 127.0.0.1, and methods that send requests to it. metrics: the metrics that it serves."""

    server: WebServer
    port: int
    metrics: PeerMetrics

    async def get(self, path: str, **headers: str) -> tuple[int, dict[str, str], str]:
        """Send a GET request on a new connection. Return the status, the headers and the body of the response. The names of the headers are
        in lower case."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            reader, writer = await self.request(path, headers)
            response = await reader.read()
            writer.close()
            await writer.wait_closed()
        return parse_response(response)

    async def send(self, *parts: bytes) -> bytes:
        """Send any bytes on a new connection, also invalid requests. Return everything that the server sends until it closes the
        connection."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            for part in parts:
                writer.write(part)
                await asyncio.sleep(0.001)
            response = await reader.read()
            writer.transport.abort()
        return response

    async def request(
        self, path: str, headers: Mapping[str, str] = MappingProxyType({}), *, close: bool = True
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Send a GET request on a new connection. Return the connection, from which the response can be read. close: whether the server
        should close the connection after the response."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, limit=1 << 20)
        sent = {"Host": f"127.0.0.1:{self.port}", **{name.replace("_", "-"): value for name, value in headers.items()}}
        if close:
            sent["Connection"] = "close"
        lines = [f"GET {path} HTTP/1.1", *(f"{name}: {value}" for name, value in sent.items() if value)]
        writer.write("\r\n".join([*lines, "", ""]).encode())
        return reader, writer

    async def open_stream(self) -> Stream:
        reader, writer = await self.request("/events", close=False)
        return Stream(reader, writer)

    def open_unread_stream(self) -> socket.socket:
        """Open a stream of updates, as the web page does, but read nothing from it. The receive buffer is as small as possible, so that the
        server soon has data that it can't send."""
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        client.connect(("127.0.0.1", self.port))
        client.sendall(b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return client


def parse_response(response: bytes) -> tuple[int, dict[str, str], str]:
    """Split an HTTP response into its status, its headers and its body. The names of the headers are in lower case."""
    head, _, body = response.decode().partition("\r\n\r\n")
    status, *lines = head.split("\r\n")
    headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
    return int(status.split()[1]), headers, body


@dataclass
class Stream:
    """The client of an event stream: the connection on which the server sends updates to an open web page."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def status(self) -> int:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return int((await self.reader.readline()).split()[1])

    async def event(self, name: str) -> dict[str, Any]:
        """Wait until the server sends an event with this name. Return its data."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while (await self.reader.readline()) != f"event: {name}\n".encode():
                if self.reader.at_eof():
                    raise EOFError(f"the stream ended without {name}")
            line = await self.reader.readline()
        data = json.loads(line.removeprefix(b"data: "))
        assert isinstance(data, dict)
        return data

    async def ended(self) -> bool:
        """Read until the server ends the stream."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await self.reader.read()
        return self.reader.at_eof()

    def close(self) -> None:
        self.writer.transport.abort()


@asynccontextmanager
async def running_server(
    monitor: ClusterMonitor | None = None, host: str = "127.0.0.1", tokens: tuple[str, ...] = ()
) -> AsyncIterator[RunningServer]:
    """Run the web server of a peer during the `with` block. One of its metrics has the value 3, which tests can look for.

    monitor: provides the data for the page. host: the address on which the server listens. tokens: the tokens with which clients may read
    the page."""
    metrics = PeerMetrics("run", 0)
    for _ in range(3):
        metrics.closed_message("new")
    server = WebServer(monitor or make_monitor(), metrics, tokens)
    listener = listen(host, 0)
    port = listener.getsockname()[1]
    await server.start(listener)
    try:
        yield RunningServer(server, port, metrics)
    finally:
        # asyncio leaks a connection that it accepts while its server closes, and a browser may connect at any time.
        if listener.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        for _ in range(4):  # an accepted connection needs these iterations to reach the server
            await asyncio.sleep(0)
        await server.stop()
