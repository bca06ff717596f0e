"""Helpers for gRPC calls: a byte-stream wrapper, access to the client's certificate, and aborting with an error."""

import asyncio
import logging
from typing import Any, NoReturn

import grpc
import grpc.aio

from grapevine.transport.message_stream import Bytes, StreamClosed

type Context = grpc.aio.ServicerContext[Any, Any]

type Call = grpc.aio.StreamStreamCall[bytes, bytes]


def _is_error(record: logging.LogRecord) -> bool:
    """Filter out the traceback that gRPC logs if a client disconnects as its call ends. Peers may leave at any time."""
    return not (record.exc_info and type(record.exc_info[1]).__name__ == "ExecuteBatchError")


logging.getLogger("grpc._cython.cygrpc").addFilter(_is_error)


def client_certificate(context: Context) -> bytes:
    """Return the TLS certificate of the client in PEM format."""
    return b"".join(context.auth_context().get("x509_pem_cert", ()))


def certificate_names(context: Context) -> frozenset[str]:
    """Return the names in the TLS certificate of the client. One of them contains the id of the peer."""
    return frozenset(name.decode() for name in context.auth_context().get("x509_subject_alternative_name", ()))


class GrpcStream:
    """One end of a gRPC stream: a call of this peer, or the context of a call that it serves.

    Attributes:
        over: Is done after `close`. gRPC ends a stream when the method that serves it returns, so that method waits for this future.
    """

    def __init__(self, call: Call | Context) -> None:
        self._call = call
        self.over: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def read(self) -> bytes:
        try:
            message = await self._call.read()
        except (grpc.RpcError, grpc.aio.BaseError) as error:
            raise _closed_by(error) from error
        if not isinstance(message, bytes):
            raise StreamClosed("the remote peer closed the stream")
        return message

    async def wait_for_room(self, num_bytes: int) -> None:
        """Return at once, because `write` copies the message before it waits."""

    async def write(self, *parts: Bytes) -> None:
        try:
            await self._call.write(b"".join(parts))
        except (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError) as error:
            raise _closed_by(error) from error

    def close(self) -> None:
        if isinstance(self._call, grpc.aio.StreamStreamCall):
            self._call.cancel()
        elif not self.over.done():
            self.over.set_result(None)


def _closed_by(error: BaseException) -> StreamClosed:
    if not isinstance(error, grpc.aio.AioRpcError):
        return StreamClosed("the gRPC stream failed")
    # gRPC reports a message that is too large only to the peer that opened the stream.
    is_oversized = "CLIENT: Received message larger than max" in (error.details() or "")
    return StreamClosed(f"the gRPC stream failed: {error.code().name.lower()}", "oversized" if is_oversized else "")


async def end(context: Context, code: grpc.StatusCode, why: str) -> NoReturn:
    """End a call with an error and an explanation for the client. The method that serves the call must not catch the AbortError."""
    try:
        await context.abort(code, why)
    except grpc.aio.InternalError as error:
        raise asyncio.CancelledError from error  # the client has already closed the connection
