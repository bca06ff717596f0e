"""Heartbeats: empty messages in both directions that keep a saturated gRPC connection open.

gRPC sends a ping when no bytes have arrived for some time, and closes the connection if the answer is late, even if other bytes arrive in
the meantime. On a slow link, the ping and its answer queue behind many seconds of data. So a working connection must never need a ping.
With heartbeats, each end always receives something: a heartbeat, or the data that delays it. Nobody waits for a heartbeat or answers it.

gRPC can't ping while its socket is full, and the system of a frozen peer goes on sending buffered data. So a direct link to another host
has a second connection, the watch, with nothing but heartbeats. It detects a lost peer in the middle of a transfer."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

import grpc
import grpc.aio

from grapevine.security.certificates import Credentials
from grapevine.transport.grpc_stream import Context, GrpcStream, client_certificate
from grapevine.transport.message_stream import StreamClosed

SERVICE: Final = "grapevine.v1.Heartbeat"

HEARTBEAT_SECONDS: Final = 0.5
"""The pause between two heartbeats."""

SILENT_SECONDS: Final = 4 * HEARTBEAT_SECONDS
"""A stream that ends this long after its last heartbeat was not closed on purpose."""


@contextmanager
def heartbeats(channel: grpc.aio.Channel) -> Iterator[None]:
    """Exchange heartbeats with the server of a channel, until the `with` block or the current connection ends."""

    async def call() -> None:
        with (
            suppress(grpc.aio.UsageError),  # the channel is already closed
            closing(GrpcStream(channel.stream_stream(f"/{SERVICE}/Beat")())) as stream,
        ):
            await beat(stream)

    task = asyncio.create_task(call(), name="heartbeats")
    try:
        yield
    finally:
        task.cancel()


def heartbeat_handler(credentials: Credentials) -> grpc.GenericRpcHandler:
    """Return the server's side of `heartbeats`."""

    async def serve(_requests: AsyncIterator[bytes], context: Context) -> None:
        await serve_heartbeats(context, credentials)

    return grpc.method_handlers_generic_handler(SERVICE, {"Beat": grpc.stream_stream_rpc_method_handler(serve)})


async def serve_heartbeats(
    context: Context, credentials: Credentials, on_silence: Callable[[], None] = lambda: None
) -> None:
    """Run `beat` for the call of a client, as long as its certificate is valid."""
    certificate = client_certificate(context)
    await beat(GrpcStream(context), on_silence, lambda: credentials.is_revoked(certificate))


async def beat(
    stream: GrpcStream, on_silence: Callable[[], None] = lambda: None, is_revoked: Callable[[], bool] = lambda: False
) -> None:
    """Send and receive heartbeats until the stream ends. Then call `on_silence` if the remote peer had fallen silent."""
    heard_at: float | None = None

    async def listen() -> None:
        nonlocal heard_at
        with suppress(StreamClosed):
            while True:
                await stream.read()
                heard_at = time.monotonic()

    listening = asyncio.create_task(listen(), name="read heartbeats")
    try:
        with suppress(StreamClosed):
            while not listening.done() and not is_revoked():
                await stream.write(b"")
                await asyncio.wait((listening,), timeout=HEARTBEAT_SECONDS)
    finally:  # a server cancels this task when the connection fails
        listening.cancel()
        if heard_at is not None and time.monotonic() - heard_at > SILENT_SECONDS:
            on_silence()
