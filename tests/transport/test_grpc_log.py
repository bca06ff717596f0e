"""Tests which errors of gRPC's server reach the log."""

import asyncio
import importlib
import logging

import grpc
import pytest
from grpc._cython import cygrpc  # type: ignore[attr-defined]

from grapevine.transport import grpc_server
from grapevine.transport.grpc_channel import open_channel
from grapevine.transport.grpc_server import Handshakes, start_server, stop_server

from .rig import KEYRING


def test_a_client_that_disappears_at_the_end_of_a_call_is_no_error(caplog: pytest.LogCaptureFixture) -> None:
    importlib.import_module("grapevine.transport.grpc")
    for error in (cygrpc.ExecuteBatchError("gone"), KeyError("a defect")):
        logging.getLogger(cygrpc.__name__).error("%s", error.args[0], exc_info=error)
    assert caplog.messages == ["a defect"]


async def test_a_stopped_server_waits_for_its_own_calls_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC prints tracebacks if the event loop closes just as a call ends."""
    monkeypatch.setattr(grpc_server, "CANCELLED_SECONDS", 600.0)
    begun, ended = asyncio.Queue[bytes](), list[bytes]()

    async def hold(request: bytes, context: object) -> None:
        begun.put_nowait(request)
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.05)
            ended.append(request)

    handler = grpc.method_handlers_generic_handler("Test", {"Hold": grpc.unary_unary_rpc_method_handler(hold)})
    servers, channels, calls = {}, [], list[object]()
    for name in (b"first", b"second"):
        servers[name], port = await start_server("127.0.0.1:0", KEYRING.credentials(1), [handler], 1, 2.0, Handshakes())
        channels.append(open_channel(f"127.0.0.1:{port}", KEYRING.credentials()))
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channels[-1].unary_unary("/Test/Hold")
        calls.append(method(name, wait_for_ready=True))
        assert await begun.get() == name

    await stop_server(servers[b"first"], 0)
    assert ended == [b"first"]
    await stop_server(servers[b"second"], 0)
    assert ended == [b"first", b"second"]
    for channel in channels:
        await channel.close()
