"""Streams of small messages and pieces of a model between two neighbours, for the mean of all models (mean_model.py).

A stream has flow control and heartbeats. So its memory is bounded, and it times out only if the neighbour is silent. It does not time out
because the link is slow, or because the neighbour waits for a third peer.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Literal, NamedTuple, Self

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import is_finite
from grapevine.system.event_loop import spawn
from grapevine.transport.base import Transport
from grapevine.wire.encoding import Encoding, Items, Number

#: Begins each message, and distinguishes it from those of a broadcast.
PREFIX: Final = b"\xfe"
#: The elements of a piece, and how many unread messages a stream has at most in each direction.
PIECE, WINDOW = 1 << 15, 16
#: A neighbour can have at most this many streams with this peer.
MAX_STREAMS: Final = 32
#: The number of heartbeats within the timeout.
HEARTBEATS: Final = 4

Kind = Literal["survey", "reduce", "gather", "interim", "fetch", "data", "read", "heartbeat", "end"]
Rows = Items[Items[Number]]


class Message(NamedTuple):
    """The header of a message. The values of a piece can follow it.

    Attributes:
        kind: "survey", "reduce", "gather", "interim" and "fetch" open a stream. "read" acknowledges one "data" message.
        number: An argument of the request. For "end": the peer at fault if the stream is incomplete.
        rows: Lists of peers.
    """

    stream: Number
    kind: Kind
    number: Number = 0
    rows: Rows = ()


_ENCODING: Final = Encoding[Message](Message)


class StreamBroken(Exception):
    """Raised when a stream ends early. `peer` is the neighbour, or a peer behind it that has failed."""

    def __init__(self, peer: int) -> None:
        super().__init__(peer)
        self.peer = peer


class Stream:
    """One end of a stream. Use it in a `with` block. Its coroutines raise StreamBroken."""

    def __init__(self, owner: Streams, neighbor: int, number: int) -> None:
        self.neighbor, self._number, self._owner = neighbor, number, owner
        self._inbox: deque[tuple[Rows, Tensor | None]] = deque()
        self._changed = asyncio.Event()
        self._num_unread = self._silent_beats = 0
        self._at_fault: int | None = None
        self._schedule_heartbeat()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._timer.cancel()
        self.post("end", error.peer if isinstance(error, StreamBroken) else self._owner.peer)
        if self._owner.open.get(key := (self.neighbor, self._number)) is self:
            del self._owner.open[key]

    async def write(self, piece: Tensor | None = None, rows: Rows = ()) -> None:
        await self._until(lambda: self._num_unread < WINDOW and self._at_fault is None)
        self._num_unread += 1
        self.post("data", 0, rows, piece)

    async def read_rows(self) -> Rows:
        return (await self._read())[0]

    async def read_piece(self, size: int) -> Tensor:
        _, piece = await self._read()
        if piece is None or len(piece) != size:
            raise StreamBroken(self.neighbor)
        return piece

    async def drain(self) -> None:
        """Wait until the neighbour has read all messages."""
        await self._until(lambda: not self._num_unread)

    def post(self, kind: Kind, number: int = 0, rows: Rows = (), piece: Tensor | None = None) -> None:
        """Send a message without flow control."""
        if self._at_fault is None:
            header = _ENCODING.encode(Message(self._number, kind, number, rows))
            values = b"" if piece is None else piece.numpy().tobytes()
            self._owner.transport.send(self.neighbor, b"".join((self._owner.prefix, header, b"\n", values)))

    def receive(self, message: Message, piece: Tensor | None) -> str:
        """Handle a message. Return "" if it is valid, otherwise what is wrong with it."""
        if message.kind == "data":
            if len(self._inbox) >= WINDOW:
                return "it sent too many pieces of a model"
            self._inbox.append((message.rows, piece))
        elif message.kind == "read":
            self._num_unread = max(self._num_unread - 1, 0)
        elif message.kind == "end":
            self.end(message.number)
        self._silent_beats = 0
        self._changed.set()
        return ""

    def end(self, at_fault: int) -> None:
        """Fail all waits. Messages that have arrived can still be read."""
        if self._at_fault is None:
            self._at_fault = at_fault
        self._timer.cancel()
        self._changed.set()

    async def _read(self) -> tuple[Rows, Tensor | None]:
        await self._until(lambda: bool(self._inbox))
        self.post("read")
        return self._inbox.popleft()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if self._at_fault is not None:
                raise StreamBroken(self._at_fault)
            self._changed.clear()
            await self._changed.wait()

    def _schedule_heartbeat(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._owner.timeout / HEARTBEATS, self._beat)

    def _beat(self) -> None:
        self._silent_beats += 1
        if self._silent_beats > HEARTBEATS:
            self.post("end", self.neighbor)
            self.end(self.neighbor)
        else:
            self.post("heartbeat")
            self._schedule_heartbeat()


class Streams:
    """The streams of one peer.

    Args:
        serve: Handles a stream that a neighbour has opened with this request.
        timeout: How long a neighbour may be silent, in seconds.
        prefix: Begins each message.

    Attributes:
        open: The streams by neighbour and number.
    """

    def __init__(
        self,
        peer: int,
        transport: Transport,
        serve: Callable[[Stream, Message], Awaitable[None]],
        timeout: float,
        prefix: bytes = PREFIX,
    ) -> None:
        self.peer, self.transport, self.timeout, self.prefix = peer, transport, timeout, prefix
        self.open: dict[tuple[int, int], Stream] = {}
        self._serve = serve
        self._numbers = itertools.count(step=2)  # one end of a link uses the odd numbers
        self._tasks: set[asyncio.Task[None]] = set()

    def request(self, neighbor: int, kind: Kind, number: int = 0, rows: Rows = ()) -> Stream:
        """Open a stream to a neighbour."""
        key = neighbor, next(self._numbers) + (self.peer < neighbor)
        stream = self.open[key] = Stream(self, *key)
        if neighbor not in self.transport.linked():
            stream.end(neighbor)
        stream.post(kind, number, rows)
        return stream

    def receive(self, neighbor: int, data: bytes) -> str:
        """Handle a message. Return "" if it is valid, otherwise what is wrong with it."""
        header, _, values = data.removeprefix(self.prefix).partition(b"\n")
        try:
            message = _ENCODING.decode(header)
        except ValueError:
            return "it sent an invalid message"
        if len(values) % 4 or len(values) > 4 * PIECE:
            return "it sent an invalid piece of a model"
        piece = torch.frombuffer(bytearray(values), dtype=torch.float32) if values else None
        if piece is not None and not is_finite(piece):
            return "it sent a model that is not finite"
        if (key := (neighbor, message.stream)) in self.open:
            return self.open[key].receive(message, piece)
        if message.kind in ("survey", "reduce", "gather", "interim", "fetch"):
            if sum(j == neighbor for j, _ in self.open) >= MAX_STREAMS:
                return "it sent too many requests"
            self.open[key] = Stream(self, *key)
            spawn(self._tasks, self._answer(self.open[key], message))
        return ""

    def link_down(self, neighbor: int) -> None:
        for key in [key for key in self.open if key[0] == neighbor]:
            self.open.pop(key).end(neighbor)

    def close(self) -> None:
        for stream in self.open.values():
            stream.post("end", self.peer)
            stream.end(self.peer)
        for task in self._tasks:
            task.cancel()

    async def _answer(self, stream: Stream, request: Message) -> None:
        with suppress(StreamBroken), stream:
            await self._serve(stream, request)
