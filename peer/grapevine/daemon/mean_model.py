"""Averages the models of all peers at the end of training, with an all-reduce that works on any connected graph.

The vector is split into pieces, several of which are in flight at once. Each piece is reduced in a depth-first traversal: a peer forwards
the request to unvisited neighbours, and adds their replies to its own piece. The mean is then broadcast along the same tree. So a link
carries the model once in each direction, and a lost peer is simply left out of the mean. The number of hops grows with the number of peers,
which is acceptable once per training.
"""

from __future__ import annotations

import asyncio
import itertools
import zlib
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

from grapevine.protocols.gossip.algorithm import is_finite, zeros
from grapevine.transport.base import Transport
from grapevine.wire.encoding import Encoding, Number

#: Begins each message, and distinguishes it from those of a broadcast.
PREFIX: Final = b"\xfe"
#: The elements of a piece, and how many pieces are sent at a time.
PIECE, WINDOW = 1 << 15, 16
#: A peer works on at most this many requests.
MAX_REQUESTS: Final = 16 * WINDOW


class Request(NamedTuple):
    """A request for one piece of the mean model.

    Attributes:
        number: Matches the reply to the request.
        kind: "sum" reduces this piece of all models, "put" stores the attached piece of the mean, and "get" returns a piece of the finished
            mean.
        start: The offset of the piece in the vector.
        round: For "sum": how many rounds the models should include.
        left: The peers that were not visited yet.
    """

    number: Number
    kind: Literal["sum", "put", "get"]
    start: Number
    round: Number = 0
    left: tuple[Number, ...] = ()


class Reply(NamedTuple):
    """The answer to a `Request`.

    Attributes:
        reached: The peers that executed the request; empty if it failed.
    """

    number: Number
    reached: tuple[Number, ...]


_ENCODING: Final = Encoding[Request | Reply](Request | Reply)
#: The peers that a request has reached, and the piece that they return.
Result: TypeAlias = tuple[tuple[int, ...], Tensor | None]


def checksum(vector: Tensor) -> int:
    return zlib.crc32(vector.numpy().data)


class MeanModel:
    """One peer's side of the model averaging.

    Args:
        size: The number of elements in the model, d.
        read: Given a slice and a round count, returns a copy of that piece of the local model, after that many rounds if possible.
        timeout: How long to wait for a reply, in seconds.

    Attributes:
        received: The buffer in which incoming pieces of the mean are assembled.
        mean: The latest complete mean.
    """

    def __init__(
        self,
        peer: int,
        size: int,
        transport: Transport,
        read: Callable[[slice, int], Awaitable[Tensor]],
        timeout: float,
    ) -> None:
        self.received: Tensor | None = None
        self.mean: Tensor | None = None
        self._peer, self._num_elements, self._transport = peer, size, transport
        self._read, self._timeout = read, timeout
        self._numbers = itertools.count()
        self._replies: dict[tuple[int, int], asyncio.Future[Result]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def compute(self, others: Collection[int], round: int) -> Tensor:
        """Return the mean [d] of this model and those of the other peers, and send it to them."""

        async def average(start: int) -> None:
            reached, total = await self._execute(Request(0, "sum", start, round, tuple(others)), None)
            assert total is not None
            await self._execute(Request(0, "put", start, 0, reached[1:]), total.div_(len(reached)))

        await self._for_all_pieces(average)
        return self._memory()

    async def fetch(self, neighbor: int) -> Tensor:
        """Return the finished mean [d] of a neighbour. The caller must compare its checksum, because pieces can be missing."""

        async def get(start: int) -> None:
            _, piece = await self._ask(neighbor, Request(0, "get", start), None)
            if piece is not None:
                self._memory()[start : start + PIECE] = piece

        await self._for_all_pieces(get)
        return self._memory()

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def _memory(self) -> Tensor:
        if self.received is None or self.received is self.mean:
            self.received = zeros(self._num_elements)
        return self.received

    async def _for_all_pieces(self, work: Callable[[int], Awaitable[None]]) -> None:
        starts = iter(range(0, self._num_elements, PIECE))

        async def take_turns() -> None:
            for start in starts:
                await work(start)

        await asyncio.gather(*(take_turns() for _ in range(WINDOW)))

    async def _execute(self, request: Request, piece: Tensor | None) -> Result:
        place, total = slice(request.start, request.start + PIECE), None
        if request.kind == "get":
            return ((), None) if self.mean is None else ((self._peer,), self.mean[place])
        if request.kind == "sum":
            total = await self._read(place, request.round)
        elif piece is not None:
            self._memory()[place] = piece
        reached, left = [self._peer], set(request.left) - {self._peer}
        while neighbors := left.intersection(self._transport.linked()):
            left.remove(neighbor := min(neighbors))
            further, part = await self._ask(neighbor, request._replace(left=tuple(left)), piece)
            if total is not None and part is not None:
                total.add_(part)
            if total is None or part is not None:
                reached += further
                left.difference_update(further)
        return tuple(reached), total

    async def _ask(self, neighbor: int, request: Request, piece: Tensor | None) -> Result:
        key = neighbor, next(self._numbers)
        if neighbor not in self._transport.linked():
            return (), None
        reply = self._replies[key] = asyncio.get_running_loop().create_future()
        self._send(neighbor, request._replace(number=key[1]), piece)
        try:
            with suppress(TimeoutError):
                reached, answer = await asyncio.wait_for(reply, self._timeout)
                if answer is None or (reached and len(answer) == self._size(request)):
                    return reached, answer
            return (), None
        finally:
            del self._replies[key]

    def _size(self, request: Request) -> int:
        return min(self._num_elements - request.start, PIECE)

    def _send(self, neighbor: int, message: Request | Reply, piece: Tensor | None) -> None:
        values = b"" if piece is None else piece.numpy().tobytes()
        self._transport.send(neighbor, b"".join((PREFIX, _ENCODING.encode(message), b"\n", values)))

    # events of the links

    def receive(self, neighbor: int, data: bytes) -> str:
        """Handle a message. Return "" if it is valid, otherwise what is wrong with it."""
        header, _, values = data.removeprefix(PREFIX).partition(b"\n")
        try:
            message = _ENCODING.decode(header)
            piece = torch.frombuffer(bytearray(values), dtype=torch.float32) if values else None
        except ValueError:
            return "it sent an invalid message"
        if piece is not None and not is_finite(piece):
            return "it sent a model that is not finite"
        if isinstance(message, Reply):
            if (reply := self._replies.get((neighbor, message.number))) is not None and not reply.done():
                reply.set_result((message.reached, piece))
            return ""
        size = self._size(message)
        if message.start < 0 or size < 1 or len(values) != (4 * size if message.kind == "put" else 0):
            return "it sent an invalid piece of a model"
        if len(self._tasks) >= MAX_REQUESTS:
            return "it sent too many requests"
        self._tasks.add(task := asyncio.create_task(self._reply(neighbor, message, piece)))
        task.add_done_callback(self._tasks.discard)
        return ""

    async def _reply(self, neighbor: int, request: Request, piece: Tensor | None) -> None:
        reached, result = await self._execute(request, piece)
        self._send(neighbor, Reply(request.number, reached), result)

    def link_down(self, neighbor: int) -> None:
        for (peer, _), reply in self._replies.items():
            if peer == neighbor and not reply.done():
                reply.set_result(((), None))
