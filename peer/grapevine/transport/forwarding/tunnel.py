"""Carries a TCP connection in a gRPC stream. A route such as "2@alice:7000" is the address of peer 2 at the forwarder alice:7000."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from typing import Final, Protocol

import grpc.aio

from grapevine.security.certificates import Credentials
from grapevine.system.event_loop import cancel_and_wait
from grapevine.transport.grpc_channel import open_channel
from grapevine.transport.grpc_stream import GrpcStream
from grapevine.transport.heartbeat import heartbeats
from grapevine.transport.message_stream import StreamClosed
from grapevine.transport.pinning import certificate_to_pin, revoked_server

SERVICE: Final = "grapevine.v1.Forwarding"
#: The metadata key of a stream: the id of the peer in `Connect`, and the token in `Accept`.
TARGET_KEY: Final = "grapevine-target"
#: A message of a tunnel has at most this many bytes.
CHUNK_BYTES: Final = 1 << 19
#: The local end of a route serves at most this many connections. A channel needs one, and the check of a certificate another.
MAX_LOCAL_CONNECTIONS: Final = 4


def route_to(peer: int, forwarder: str) -> str:
    return f"{peer}@{forwarder}"


def is_route(address: str) -> bool:
    return "@" in address


class ByteStream(Protocol):
    """One side of a tunnel.

    Both methods raise StreamClosed or OSError when the stream has ended.
    """

    async def read(self) -> bytes: ...

    async def write(self, data: bytes, /) -> None: ...


class SocketStream:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def read(self) -> bytes:
        if not (data := await self._reader.read(CHUNK_BYTES)):
            raise StreamClosed("the socket was closed")
        return data

    async def write(self, data: bytes) -> None:
        if self._writer.is_closing():
            raise StreamClosed("the socket was closed")
        self._writer.write(data)
        await self._writer.drain()

    def close(self) -> None:
        self._writer.close()


async def splice(one: ByteStream, other: ByteStream) -> None:
    """Copy bytes in both directions until either stream ends. Each direction holds one message, so a slow reader slows the sender down."""

    async def copy(source: ByteStream, target: ByteStream) -> None:
        with suppress(StreamClosed, OSError):
            while True:
                await target.write(await source.read())

    tasks = [asyncio.create_task(copy(one, other)), asyncio.create_task(copy(other, one))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()


def open_stream(channel: grpc.aio.Channel, method: str, target: str) -> closing[GrpcStream]:
    return closing(GrpcStream(channel.stream_stream(f"/{SERVICE}/{method}")(metadata=((TARGET_KEY, target),))))


async def channel_to_forwarder(address: str, credentials: Credentials, timeout: float) -> grpc.aio.Channel:
    """Return a new channel. Raises OSError if there is a revocation list, and the forwarder is on it or does not answer."""
    pinned = await certificate_to_pin(address, credentials, timeout)
    if credentials.is_revoked(pinned):
        raise ConnectionError(revoked_server(address))
    return open_channel(address, credentials, timeout=timeout, pinned=pinned)


@asynccontextmanager
async def local_end(address: str, credentials: Credentials, timeout: float) -> AsyncIterator[str]:
    """Yield the HOST:PORT to dial for an address. For a route, this is a loopback port that leads to the peer inside the `with` block."""
    if not is_route(address):
        yield address
        return
    peer, _, forwarder = address.partition("@")
    tasks: set[asyncio.Task[None]] = set()

    async def carry(socket: SocketStream) -> None:
        with suppress(OSError):
            async with await channel_to_forwarder(forwarder, credentials, timeout) as channel:
                with heartbeats(channel), open_stream(channel, "Connect", peer) as stream:
                    await splice(socket, stream)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(tasks) >= MAX_LOCAL_CONNECTIONS:
            writer.close()
            return
        task = asyncio.create_task(carry(SocketStream(reader, writer)))
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(lambda _: writer.close())

    server = await asyncio.start_server(accept, "127.0.0.1", 0, limit=CHUNK_BYTES)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        await cancel_and_wait(tasks)
