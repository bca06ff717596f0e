"""Injects faults into a `MemoryNetwork`, in which tests connect peers. It drops, delays and damages vectors, and cuts links.

Whether a vector is dropped or damaged depends only on the seed, the sender, the receiver and the exchange, but not on time. So a test has
the same faults in each run, and can predict them. Control messages are not dropped or damaged: as with TCP, they all arrive until the link
is cut.
"""

import asyncio
import random
from dataclasses import dataclass, field

from grapevine.transport.codec import FRAME_BYTES, ExchangeKey, Frame, decode, encode_header
from grapevine.transport.message_stream import Bytes, MessageStream
from tests.transport.memory import MemoryStream


@dataclass(slots=True)
class Counts:
    """How many faults a test has injected so far."""

    payloads_dropped: int = 0
    frames_corrupted: int = 0
    cuts: int = 0


@dataclass(slots=True)
class FaultyWiring:
    """Adds faults to the links between the peers of a test. Vectors are sent in pieces.

    drop: the fraction of vectors that do not arrive completely. All pieces from a random one on are lost.
    corrupt: the fraction of pieces that arrive with a wrong header.
    delay_seconds: the maximum of the random delay of each piece."""

    seed: int = 0
    drop: float = 0.0
    corrupt: float = 0.0
    delay_seconds: float = 0.0
    counts: Counts = field(default_factory=Counts)
    _cut: set[frozenset[int]] = field(default_factory=set)
    _streams: dict[frozenset[int], list[MemoryStream]] = field(default_factory=dict)

    def cut(self, i: int, j: int) -> None:
        """Cut the link between peers i and j, and discard the messages on it. The two peers can't connect until `heal` is called."""
        pair = frozenset((i, j))
        self._cut.add(pair)
        self.counts.cuts += 1
        for stream in self._streams.pop(pair, []):
            stream.abort("cut")

    def heal(self, i: int, j: int) -> None:
        """Let peers i and j connect again after `cut`."""
        self._cut.discard(frozenset((i, j)))

    def reachable(self, here: int, there: int) -> bool:
        return frozenset((here, there)) not in self._cut

    def dropped_from(self, here: int, there: int, key: ExchangeKey, total: int) -> int | None:
        """Return the position from which on a vector is lost on its way from peer `here` to peer `there`. Return None if all of it arrives.

        total: the size of the vector in bytes."""
        generator = self.random_for("drop", here, there, key)
        if generator.random() >= self.drop:
            return None
        return FRAME_BYTES * generator.randrange(max(1, -(-total // FRAME_BYTES)))

    def is_damaged(self, here: int, there: int, key: ExchangeKey, offset: int) -> bool:
        """Return whether a part of a vector arrives damaged. The part begins at byte `offset`, and travels from peer `here` to peer
        `there`."""
        return self.random_for("corrupt", here, there, key, offset).random() < self.corrupt

    def random_for(self, purpose: str, here: int, there: int, key: ExchangeKey, offset: int = 0) -> random.Random:
        """Return a random number generator that decides about one fault. It depends only on the arguments and the seed of the test.

        So the faults are the same in each run of the test."""
        return random.Random(f"{self.seed} {purpose} {here} {there} {key.round} {key.phase} {offset}")

    def wire(
        self, here: int, there: int, control: MemoryStream, frames: MemoryStream
    ) -> tuple[MessageStream, MessageStream]:
        pair = frozenset((here, there))
        if pair in self._cut:
            control.abort("cut")
            frames.abort("cut")
        else:
            self._streams.setdefault(pair, []).extend((control, frames))
        return control, FaultyStream(frames, self, here, there)


class FaultyStream:
    """The stream on which peer `here` sends vectors to peer `there`. It drops, delays and damages them as `wiring` decides."""

    def __init__(self, stream: MessageStream, wiring: FaultyWiring, here: int, there: int) -> None:
        self._stream = stream
        self._wiring = wiring
        self._ends = (here, there)

    async def read(self) -> Bytes:
        return await self._stream.read()

    async def wait_for_room(self, num_bytes: int) -> None:
        await self._stream.wait_for_room(num_bytes)

    async def write(self, *parts: Bytes) -> None:
        wiring, (here, there) = self._wiring, self._ends
        message = b"".join(parts)
        tag = int.from_bytes(message[:8], "little")
        frame = decode(message, tag)
        assert isinstance(frame, Frame)
        key, total, offset = frame.key, frame.total, frame.offset
        dropped_from = wiring.dropped_from(here, there, key, total)
        if dropped_from is not None and offset >= dropped_from:
            wiring.counts.payloads_dropped += offset == dropped_from
            return
        if wiring.is_damaged(here, there, key, offset):
            wiring.counts.frames_corrupted += 1
            message = encode_header(key, tag, total + 4, offset, frame.dtype) + frame.payload
        if wiring.delay_seconds:
            await asyncio.sleep(wiring.random_for("delay", here, there, key, offset).random() * wiring.delay_seconds)
        await self._stream.write(message)
