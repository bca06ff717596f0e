"""Tests that a peer does not exit before a slower neighbour has read its last vector."""

import asyncio
import struct
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest
import torch

from grapevine.transport import base
from grapevine.transport.base import FLUSH_SECONDS
from grapevine.transport.message_stream import MessageStream
from tests.daemon.rig import Rig, config
from tests.transport.memory import MemoryNetwork, MemoryStream
from tests.virtual.trainer import in_virtual_time

ROUNDS = 3
_ROUND = struct.Struct("<Q")  # from byte 8 of a frame. A ring of two peers sends one frame in each round.


@dataclass
class SlowReader:
    """Connects peers in memory. Peer 1 reads the last vector of peer 0 only after `until_allowed` has returned."""

    until_allowed: Callable[[], Awaitable[object]]

    def reachable(self, here: int, there: int) -> bool:
        return True

    def wire(
        self, here: int, there: int, control: MemoryStream, frames: MemoryStream
    ) -> tuple[MessageStream, MessageStream]:
        return control, SlowStream(frames, self.until_allowed) if (here, there) == (1, 0) else frames


class SlowStream:
    """A stream whose last vector is read late."""

    def __init__(self, stream: MemoryStream, until_allowed: Callable[[], Awaitable[object]]) -> None:
        self._stream = stream
        self._until_allowed = until_allowed
        self.wait_for_room, self.write = stream.wait_for_room, stream.write

    async def read(self) -> bytes:
        message = await self._stream.read()
        if _ROUND.unpack_from(message, 8) == (ROUNDS - 1,):
            await self._until_allowed()
        return message


def ring(until_allowed: Callable[[], Awaitable[object]]) -> Rig:
    settings = config(algorithm="ring-all-reduce", closing="barrier", max_rounds=ROUNDS, peers=2, chunk_seconds=0.001)
    return Rig(settings, network=MemoryNetwork(SlowReader(until_allowed))).build()


async def until_peer_0_leaves(rig: Rig, is_over: asyncio.Event) -> None:
    while rig.peers[0].state not in ("finished", "draining") and not is_over.is_set():
        await asyncio.sleep(0.005)


@pytest.mark.slow
@in_virtual_time
async def test_a_slow_reader_finishes_all_rounds_with_the_same_model() -> None:
    """The sender has finished its rounds while its last vector is still on the way. It must not exit before the slow peer has read this
    vector."""
    is_over = asyncio.Event()
    was_linked: list[bool] = []

    async def read_after_exit() -> None:
        await until_peer_0_leaves(rig, is_over)
        await asyncio.sleep(base.READ_SECONDS + 2 * FLUSH_SECONDS)  # longer than `Transport.stop` waits
        was_linked.append(0 in rig.transports[1].linked())

    rig = ring(read_after_exit)
    try:
        assert [summary.rounds for summary in await rig.run()] == [ROUNDS] * 2
    finally:
        is_over.set()
    assert was_linked == [True]
    assert torch.equal(rig.peers[0].runner.master.params, rig.peers[1].runner.master.params)


@pytest.mark.slow
@in_virtual_time
async def test_after_a_request_to_stop_a_peer_does_not_wait_for_a_slow_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "READ_SECONDS", 0.1)
    has_stopped = asyncio.Event()
    rig = ring(has_stopped.wait)

    async def request_stop() -> float:
        """Return the seconds from the request until the link has ended."""
        await until_peer_0_leaves(rig, has_stopped)
        await asyncio.sleep(1.0)
        assert 0 in rig.transports[1].linked(), "without a request, the peer waits for the reader"
        loop = asyncio.get_running_loop()
        requested_at = loop.time()
        rig.peers[0].request_stop("enough")
        while 0 in rig.transports[1].linked():
            await asyncio.sleep(0.005)
        has_stopped.set()
        return loop.time() - requested_at

    stopping = asyncio.create_task(request_stop())
    summaries = await rig.run()
    assert await stopping < base.READ_SECONDS + FLUSH_SECONDS + 0.1
    assert [summary.rounds for summary in summaries] == [ROUNDS, ROUNDS], "the slow reader repeats the last round alone"
