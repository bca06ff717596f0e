"""Tests the queue for the control messages that a peer sends over one connection."""

import asyncio

from grapevine.transport.base import Traffic
from grapevine.transport.control import MAX_QUEUED, ControlSender
from grapevine.transport.handshake import parse_control
from grapevine.wire import gossip_pb2 as wire
from tests.transport.memory import MemoryStream, memory_stream


def make_outbox() -> tuple[ControlSender, asyncio.Future[str], MemoryStream]:
    """Return a queue for control messages, a future that is done when the connection ends, and the stream from which the remote peer
    reads."""
    local, remote = memory_stream(1)
    down: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def on_overflow(reason: str) -> None:
        if not down.done():
            down.set_result(reason)

    return ControlSender(local, down, Traffic(), on_overflow), down, remote


async def test_the_link_ends_if_the_remote_peer_sends_requests_and_does_not_read_the_answers() -> None:
    """A peer answers each ping and each GOODBYE message. If the remote peer does not read the answers, the queue must not grow without
    limit."""
    outbox, down, _ = make_outbox()
    writing = asyncio.create_task(outbox.keep_writing())
    for nonce in range(2 * MAX_QUEUED):
        outbox.on_ping(wire.Ping(nonce=nonce))
        outbox.on_goodbye(wire.Goodbye(frames=0))
    async with asyncio.timeout(10):
        assert await down == "the remote peer does not read its control messages"
    assert len(outbox.queue) <= 2 * MAX_QUEUED
    writing.cancel()


async def test_a_link_with_slow_writes_keeps_up_with_many_small_messages() -> None:
    """Each turn queues ten messages, but allows only one write."""
    outbox, _, remote = make_outbox()
    writing, sent, received = asyncio.create_task(outbox.keep_writing()), [], list[bytes]()
    for turn in range(200):
        for i in range(10):
            size = 40_000 if (turn % 50, i) == (0, 5) else 1
            outbox.put(message := wire.ControlMessage(part=wire.Part(data=b"%d %d" % (turn, i) + bytes(size))))
            sent.append(message.SerializeToString())
        parsed = parse_control(data := await remote.read())
        assert parsed is not None
        received += parsed.bundle.messages or [data]
        assert len(outbox.queue) <= 60
    assert received == sent[: len(received)]
    writing.cancel()
