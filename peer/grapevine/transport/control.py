"""`ControlSender`: the queue of the control messages of one link, its pings, and GOODBYE.

**Goodbye.** An exchange that is not atomic succeeds for the sender as soon as the vector is written. But the vector can stay in buffers for
long, because the remote peer may not have opened the exchange yet. So a stopping peer sends a GOODBYE message with the number of frames up
to the end of the last such vector. The remote peer answers when it has read that many. Atomic exchanges need no answer, because the vote of
the remote peer confirms the arrival.

A peer that has sent GOODBYE needs no more vectors. So two peers that stop at the same time do not wait for each other's answer."""

import asyncio
import math
import secrets
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate, islice, takewhile
from typing import Final

from grapevine.transport.deflate import Deflater
from grapevine.transport.message_stream import MessageStream
from grapevine.wire import gossip_pb2 as wire

MAX_QUEUED: Final = 1024
"""If this many messages wait in the queue, it refuses messages that may be dropped. If twice as many wait, the link is closed."""

MIN_BUNDLED: Final = 4
"""If this many messages wait, one write sends several. Each write and each read costs a turn of the event loop, so fast rounds on a busy
host would otherwise queue messages faster than the link sends them."""

BUNDLE_BYTES, BUNDLED_HEADER_BYTES = 32 * 1024, 4
"""The largest size of a bundle, and what it adds to each message."""

PING_SECONDS: Final = 5.0
"""The pause between two measurements of the round-trip time. The remote peer has as much time to answer."""

FIRST_PINGS: Final = 3
"""A new link sends this many pings without a pause, because its first exchanges need the round-trip time."""

NUM_PINGS: Final = 60
"""The unloaded round-trip time is the minimum of this many recent pings. Slower ones may have waited behind vectors, or for a CPU."""


@dataclass(slots=True)
class Traffic:
    """The traffic with one neighbour since the start of this process. The bytes include headers.

    Attributes:
        late_payloads: The number of vectors that arrived after their exchange had ended.
        round_trip_seconds: The round-trip time of the latest ping. NaN before the first one, and while the neighbour does not answer.
        min_round_trip_seconds: The shortest recent round-trip time on the current link. 0 before the second ping.
        data_plane: How vectors are sent over the current link: `grpc`, `local` (shared memory of one host) or `memory` (within one
            process).
        forwarder: What forwards the bytes of the current link, such as "peer 0" or an address. Empty for a direct link.
    """

    bytes_sent: int = 0
    bytes_received: int = 0
    late_payloads: int = 0
    round_trip_seconds: float = math.nan
    data_plane: str = ""
    forwarder: str = ""
    min_round_trip_seconds: float = 0.0


class ControlSender:
    """Sends the control messages of one link in order. They wait in `queue` while the remote peer reads slowly.

    Args:
        down: A future that is done when the link has ended.
        close: Ends the link with a reason.
        compresses: Whether to compress the messages (deflate.py). Between the peers of one host, that would only cost time.

    Attributes:
        frames_needed: The number of sent frames up to the end of the last vector of an exchange that is not atomic.
    """

    def __init__(
        self,
        stream: MessageStream,
        down: asyncio.Future[str],
        traffic: Traffic,
        close: Callable[[str], None],
        *,
        compresses: bool = False,
    ) -> None:
        self.queue: deque[bytes] = deque()
        self.frames_needed = 0
        self._stream = stream
        self._deflater = Deflater() if compresses else None
        self._down = down
        self._traffic = traffic
        self._close = close
        self._loop = asyncio.get_running_loop()
        self._has_messages = asyncio.Event()
        self._pings: dict[int, asyncio.Future[None]] = {}  # unanswered pings, by nonce
        self._frames_read = 0
        self._answer_after = math.inf  # frames to read before this peer answers the GOODBYE of the remote peer
        self._has_sent_goodbye = False
        self._needs_nothing: asyncio.Future[None] = self._loop.create_future()  # the remote peer needs no more vectors

    def put(self, message: wire.ControlMessage) -> None:
        """Queue a message that must not be dropped. Such messages are few, so a full queue means that the remote peer does not read."""
        if self._down.done():
            return
        if len(self.queue) >= 2 * MAX_QUEUED:
            self._loop.call_soon(self._close, "the remote peer does not read its control messages")
            return
        self.queue.append(message.SerializeToString() if self._deflater is None else self._deflater.serialize(message))
        self._has_messages.set()

    def offer(self, message: wire.ControlMessage, *, at_once: bool) -> bool:
        """Queue a message that may be dropped, and return whether there was room. Without `at_once`, the queue must be empty."""
        has_room = not self._down.done() and len(self.queue) < (MAX_QUEUED if at_once else 1)
        if has_room:
            self.put(message)
        return has_room

    async def keep_writing(self) -> None:
        while await self._has_messages.wait():
            while self.queue and not self._down.done():
                count, data = self._next_write()
                await self._stream.write(data)
                self._traffic.bytes_sent += len(data)
                for _ in range(count):
                    self.queue.popleft()
            self._has_messages.clear()

    def _next_write(self) -> tuple[int, bytes]:
        """Return how many messages the next write has, and its bytes."""
        count = 0
        if len(self.queue) >= MIN_BUNDLED:
            sizes = accumulate(len(each) + BUNDLED_HEADER_BYTES for each in self.queue)
            count = sum(1 for _ in takewhile(lambda size: size <= BUNDLE_BYTES, sizes))
        if count < 2:
            return 1, self.queue[0]
        return count, wire.ControlMessage(bundle=wire.Bundle(messages=islice(self.queue, count))).SerializeToString()

    # pings

    async def is_alive(self, seconds: float) -> bool:
        """Return whether the remote peer answers a ping within this time. It has then read all earlier control messages."""
        nonce = secrets.randbits(64)
        answer = self._pings[nonce] = self._loop.create_future()
        self.put(wire.ControlMessage(ping=wire.Ping(nonce=nonce)))
        try:
            await asyncio.wait((answer, self._down), timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            return answer.done()
        finally:
            del self._pings[nonce]

    def on_ping(self, ping: wire.Ping) -> None:
        if not ping.answer:
            self.put(wire.ControlMessage(ping=wire.Ping(nonce=ping.nonce, answer=True)))
        elif (answer := self._pings.get(ping.nonce)) is not None and not answer.done():
            answer.set_result(None)

    async def keep_pinging(self) -> None:
        recent: deque[float] = deque(maxlen=NUM_PINGS)
        self._traffic.round_trip_seconds, self._traffic.min_round_trip_seconds = math.nan, 0.0
        while True:
            sent_at = time.monotonic()  # the clock of uvloop has a resolution of 1 ms only
            answered = await self.is_alive(PING_SECONDS)
            self._traffic.round_trip_seconds = time.monotonic() - sent_at if answered else math.nan
            if answered:
                recent.append(self._traffic.round_trip_seconds)
                self._traffic.min_round_trip_seconds = min(recent) if len(recent) > 1 else 0.0
            if not (answered and len(recent) < FIRST_PINGS):
                await asyncio.sleep(PING_SECONDS)

    # goodbye

    @property
    def has_unread_vectors(self) -> bool:
        """Whether the remote peer may still have to read vectors that this peer has sent."""
        return self.frames_needed > 0 and not self._needs_nothing.done() and not self._down.done()

    async def goodbye(self) -> None:
        """Send GOODBYE once. Wait until the remote peer needs no more vectors or the link ends, without a time limit."""
        if not self._has_sent_goodbye:
            self._has_sent_goodbye = True
            self.put(wire.ControlMessage(goodbye=wire.Goodbye(frames=self.frames_needed)))
        await asyncio.wait((self._needs_nothing, self._down), return_when=asyncio.FIRST_COMPLETED)

    def on_goodbye(self, message: wire.Goodbye) -> None:
        if not self._needs_nothing.done():
            self._needs_nothing.set_result(None)
        if not message.answer:
            self._answer_after = message.frames
            self.count_read_frames(0)

    def count_read_frames(self, number: int = 1) -> None:
        """Count frames that the link has handled. Answer the GOODBYE of the remote peer if that is due."""
        self._frames_read += number
        if self._frames_read >= self._answer_after:
            self._answer_after = math.inf
            self.put(wire.ControlMessage(goodbye=wire.Goodbye(answer=True)))
