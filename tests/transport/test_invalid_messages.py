"""Tests that a peer refuses invalid messages. A test client performs a correct handshake with a real peer, and then sends them."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import numpy as np
import pytest
import torch

from grapevine.transport import base
from grapevine.transport import grpc as grpc_transport
from grapevine.transport.base import ExchangeKey, LossReason
from grapevine.transport.grpc_channel import MAX_RECEIVED_BYTES
from grapevine.transport.link import MAX_MALFORMED
from grapevine.wire import gossip_pb2 as wire

from .raw_client import RawClient, channel_to
from .rig import Member, Rig, identity, outcome_of


@pytest.fixture
async def server(grpc_rig: Rig) -> Member:
    return await grpc_rig.start(identity(1))


@pytest.fixture
async def client(server: Member) -> AsyncIterator[RawClient]:
    raw_client = RawClient(server.address)
    await raw_client.connect()
    await server.linked_to(0)
    yield raw_client
    await raw_client.close()


def with_dtype(message: bytes, dtype: int) -> bytes:
    """Return the same frame, but with another dtype in its header."""
    copy = bytearray(message)
    copy[20] = dtype
    return bytes(copy)


def invalid_frames(client: RawClient, kind: str) -> list[bytes]:
    """Return frames that a peer must refuse for the reason `kind`."""
    valid, first = client.frame(0, [1, 2, 3, 4]), client.frame(0, [1, 2], total=16)
    return {
        "dtype": [with_dtype(valid, 2)],  # a valid dtype, but not that of the exchange
        "dtype unknown": [with_dtype(valid, 9)],
        "size": [client.frame(0, [1, 2, 3])],
        "order": [client.frame(0, [3, 4], total=16, offset=8), first],
        "duplicate": [first, first],
        "range": [client.frame(0, [1, 2, 3, 4], total=12)],
        "length": [client.frame(0, [1.0] * 600_000)],
    }[kind]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dtype", "dtype unknown", "size", "order", "duplicate", "range", "length"])
async def test_an_invalid_frame_makes_only_its_own_exchange_fail(server: Member, client: RawClient, kind: str) -> None:
    inbox = torch.full((4,), 7.0)
    handle = server.open(0, ExchangeKey(0, 0), None, inbox)
    for message in invalid_frames(client, kind):
        await client.send_frame(message)
    assert (await outcome_of(handle)).lost is LossReason.CORRUPT
    while (answer := await client.receive_control()).WhichOneof("body") != "abort":
        pass
    assert answer.abort.reason == wire.ABORT_REASON_CORRUPT
    assert server.recorder.dropped[0] == ("order" if kind == "duplicate" else kind.split()[0])
    await check_next_exchange(server, client)


async def check_next_exchange(server: Member, client: RawClient) -> None:
    """Check that the peer still works: the exchange of round 1 must succeed."""
    inbox = torch.empty(3)
    handle = server.open(0, ExchangeKey(1, 0), None, inbox)
    await client.send_frame(client.frame(1, [1, 2, 3]))
    await client.send_control(wire.ControlMessage(vote=wire.Vote(round=1)))
    assert (await outcome_of(handle)).lost is None
    assert inbox.tolist() == [1, 2, 3]


async def test_random_messages_and_wrong_tags_have_no_effect(server: Member, client: RawClient) -> None:
    client.tag ^= 1
    wrong_tag = client.frame(0, [1, 2, 3])
    client.tag ^= 1
    handle = server.open(0, ExchangeKey(0, 0), None, torch.empty(3))
    for message in (b"", b"noise", wrong_tag, bytes(100)):
        await client.send_frame(message)
    await client.control.write(b"\xff\xff\xff")
    await client.send_control(wire.ControlMessage(closed=wire.Closed(peer=99)))
    await client.send_control(wire.ControlMessage(closed=wire.Closed(seconds=float("nan"))))
    await server.recorder.until(lambda: len(server.recorder.dropped) == 7)
    reasons = ["closed", "closed", "control", "tag", "tag", "truncated", "truncated"]
    assert sorted(server.recorder.dropped) == reasons
    assert not handle.outcome.done()
    assert not server.recorder.closed
    await check_next_exchange(server, client)


async def test_an_exchange_fails_if_an_invalid_frame_arrived_before_it_was_opened(
    server: Member, client: RawClient
) -> None:
    await client.send_frame(client.frame(0, [1, 2, 3], total=8))
    await server.recorder.until(lambda: server.recorder.dropped == ["range"])
    assert (await outcome_of(server.open(0, ExchangeKey(0, 0), None, torch.empty(3)))).lost is LossReason.CORRUPT
    await check_next_exchange(server, client)


@pytest.mark.slow
async def test_the_number_of_aborts_for_future_exchanges_is_limited(server: Member, client: RawClient) -> None:
    for round_ in range(10**9, 10**9 + 1024 + MAX_MALFORMED):
        await client.send_control(wire.ControlMessage(abort=wire.Abort(round=round_)))
    await server.recorder.until(lambda: len(server.recorder.links) == 2)
    assert server.recorder.links[1] == (0, f"{MAX_MALFORMED} malformed messages, the last one: early")


async def test_too_many_invalid_messages_close_the_link(server: Member, client: RawClient) -> None:
    for _ in range(MAX_MALFORMED):
        await client.send_frame(b"noise")
    await server.recorder.until(lambda: len(server.recorder.links) == 2)
    assert server.recorder.dropped == ["truncated"] * MAX_MALFORMED


async def test_a_message_above_the_limit_ends_only_the_link(server: Member, client: RawClient) -> None:
    await client.send_frame(bytes(MAX_RECEIVED_BYTES + 1))
    await server.recorder.until(lambda: len(server.recorder.links) == 2)
    assert server.recorder.dropped == []  # gRPC gives the accepting peer no reason
    again = RawClient(server.address)
    await again.connect()
    await server.recorder.until(lambda: len(server.recorder.links) == 3)
    await again.close()


async def test_the_connecting_peer_counts_messages_above_the_limit_of_grpc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.transport.grpc_channel.MAX_MESSAGE_BYTES", -1)  # removes the limit for sent messages
    rig = Rig("grpc")
    try:
        a, b = await rig.pair()  # a connects to b
        monkeypatch.setattr("grapevine.transport.link.encode_header", lambda *_: bytes(MAX_RECEIVED_BYTES))
        b.open(0, ExchangeKey(0, 0), torch.ones(4), None, atomic=False)
        await a.recorder.until(lambda: "oversized" in a.recorder.dropped)
    finally:
        await rig.stop()


async def test_a_client_without_a_hello_is_refused(server: Member) -> None:
    async with channel_to(server.address) as channel:
        call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(grpc_transport.CONTROL)()
        await call.write(b"garbage")
        await server.recorder.until(lambda: bool(server.recorder.refused))
        assert server.recorder.refused == [(None, "hello", "the first message of the remote peer is not a valid hello")]
        exchange: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(grpc_transport.EXCHANGE)()
        async with asyncio.timeout(30):
            assert await exchange.code() is grpc.StatusCode.PERMISSION_DENIED
    assert server.recorder.dropped == ["token"]


async def test_a_client_that_does_not_complete_the_handshake_is_disconnected(
    server: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server.transport, "_timeout", 0.02)
    async with channel_to(server.address) as channel:
        call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(grpc_transport.CONTROL)()
        async with asyncio.timeout(30):
            assert isinstance(await call.read(), bytes)  # the hello of the peer
            assert await call.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert not server.transport.linked()
    assert server.recorder.dropped == ["silent"]


def goodbye(**fields: Any) -> wire.ControlMessage:
    return wire.ControlMessage(goodbye=wire.Goodbye(**fields))


async def test_a_goodbye_with_a_wrong_number_of_frames_does_not_disturb_exchanges(
    server: Member, client: RawClient
) -> None:
    await client.send_control(goodbye(frames=2**64 - 1))
    await client.send_control(goodbye(answer=True))
    await check_next_exchange(server, client)
    await client.send_control(goodbye(frames=1))
    while (message := await client.receive_control()).WhichOneof("body") != "goodbye":
        pass
    assert message.goodbye.answer
    assert server.recorder.dropped == []


@pytest.mark.parametrize("answer", ["none", "goodbye", "too early"])
async def test_a_stopping_peer_does_not_wait_longer_than_necessary(
    server: Member, client: RawClient, monkeypatch: pytest.MonkeyPatch, answer: str
) -> None:
    """Before a peer stops, it sends a GOODBYE message. Then it waits for the answer that the client has read all vectors.

    Here, the client never reads the vector. It sends no answer, or a GOODBYE message of its own because it stops too, or its answer before
    the peer has sent GOODBYE. The peer must stop soon in all cases."""
    monkeypatch.setattr(base, "READ_SECONDS", 0.2 if answer == "none" else 60.0)
    if answer == "too early":
        await client.send_control(goodbye(answer=True))
        await client.send_control(wire.ControlMessage(closed=wire.Closed(peer=0)))
        await server.recorder.until(lambda: len(server.recorder.closed) == 1)
    sent = server.open(0, ExchangeKey(0, 0), torch.ones(3), None, atomic=False)
    assert (await outcome_of(sent)).lost is None
    stopping = asyncio.create_task(server.transport.stop())
    if answer == "goodbye":
        await client.send_control(goodbye(frames=2**64 - 1))
    async with asyncio.timeout(10):
        await stopping


async def test_the_vector_of_a_very_slow_sender_is_released_when_the_exchange_is_cancelled(
    server: Member, client: RawClient
) -> None:
    """The client sends only one byte of a vector in each frame. When the peer cancels the exchange, it must free the memory for the vector.
    It drops the frames that arrive after that."""
    memory = np.empty(1000, np.float32)
    kept = weakref.ref(memory)
    handle = server.open(0, ExchangeKey(0, 0), None, torch.from_numpy(memory))
    payload = bytes(4000)
    for at in range(3):
        await client.send_frame(client.frame_of(0, payload, at, at + 1))
    await server.recorder.until(lambda: server.transport.traffic()[0].bytes_received > 0)
    assert not handle.outcome.done()
    handle.cancel()
    assert (await outcome_of(handle)).lost is LossReason.DEADLINE
    del memory, handle
    gc.collect()
    assert kept() is None, "the cancelled exchange still refers to its receive buffer"
    await client.send_frame(client.frame_of(0, payload, 3, 4))
    await client.send_frame(client.frame_of(0, payload, 4, 5))
    await server.recorder.until(
        lambda: server.recorder.dropped.count("late") >= 2
    )  # some of the first three frames can be late, too
    assert server.transport.traffic()[0].late_payloads == 1
    await check_next_exchange(server, client)
