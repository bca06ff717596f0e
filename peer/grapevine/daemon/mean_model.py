"""Averages the models of all peers with a pipelined tree all-reduce that works on any connected graph.

1. Survey: the root floods a request, and the replies list the links of all peers. It chooses a spanning tree from them.
2. Reduce: each peer adds the pieces of its children to its own weighted ones, and streams the sums to its parent. The sum of the weights
   precedes them.
3. Broadcast: meanwhile, the finished pieces of the mean flow down the same tree. `gather` skips this, if only the root needs the mean.

A link of the tree carries the model once in each direction, and the depth only adds its latency. A peer needs memory for the mean, and a
window of pieces for each of these links. The order of the additions depends only on the graph. If a peer or a link is lost, the root starts
again, so all pieces are the mean of the same peers.
"""

import asyncio
import heapq
import secrets
import zlib
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple, Self

from torch import Tensor

from grapevine.daemon.piece_streams import PIECE, PREFIX, Kind, Message, Rows, Stream, StreamBroken, Streams
from grapevine.gossip.core.algorithm import zeros
from grapevine.transport.base import Transport

#: A peer has more children only if the graph requires it, because they share its bandwidth.
FAN_OUT: Final = 2
#: A peer is left out of the mean after this many attempts have failed because of it.
MAX_FAULTS: Final = 2
#: The pause after a failed attempt, in which the peers can replace lost links.
RETRY_SECONDS: Final = 1.0
#: A peer remembers this many surveys, and takes part in each of them once.
KEPT_SURVEYS: Final = 64


def checksum(vector: Tensor) -> int:
    return zlib.crc32(vector.numpy().data)


def spanning_tree(root: int, links: Mapping[int, Collection[int]]) -> Rows:
    """Return the edges (parent, child) of a shallow tree, each parent's own edge first. It uses only links that both ends list."""
    edges, reached = [], {root}
    candidates = [(0, 0, root, 0)]  # children beyond FAN_OUT, depth, peer, children
    while candidates:
        _, depth, parent, count = heapq.heappop(candidates)
        free = (j for j in links[parent] if j not in reached and parent in links.get(j, ()))
        if (child := min(free, default=None)) is not None:
            reached.add(child)
            edges.append((parent, child))
            heapq.heappush(candidates, (max(count + 2 - FAN_OUT, 0), depth, parent, count + 1))
            heapq.heappush(candidates, (0, depth + 1, child, 0))
    return tuple(edges)


def _ranges(peers: set[int]) -> Rows:
    """Return the rows (start, stop) of consecutive ids. Their number grows with the missing peers, and not with the cluster."""
    starts, stops = (j for j in peers if j - 1 not in peers), (j + 1 for j in peers if j + 1 not in peers)
    return tuple(zip(sorted(starts), sorted(stops), strict=True))


def _subtree(root: int, tree: Rows) -> Rows:
    edges, reached = [], {root}
    for edge in tree:
        if len(edge) == 2 and edge[0] in reached and edge[1] not in reached:
            reached.add(edge[1])
            edges.append(edge)
    return tuple(edges)


class Summand(NamedTuple):
    """One peer's part in one all-reduce.

    Attributes:
        read: Returns a piece of the local model, which the caller may change.
        memory: Returns the vector [d] for the mean.
        on_mean: Called when this vector is complete.
        tail: At the root: values that replace the last elements of the mean.
    """

    read: Callable[[slice], Awaitable[Tensor]]
    memory: Callable[[], Tensor]
    on_mean: Callable[[], object] = lambda: None
    tail: Tensor | None = None

    @classmethod
    def in_place(cls, vector: Tensor, on_mean: Callable[[], object]) -> Self:
        """Return the summand for a copy [d] of the model, which the mean overwrites."""

        async def read(place: slice) -> Tensor:
            return vector[place]

        return cls(read, lambda: vector, on_mean)


Interim = Callable[[int], Awaitable[Summand]]


class MeanModel:
    """One peer's side of the model averaging.

    Args:
        size: The number of elements in the model, d.
        read: Given a slice and a round count, returns a copy of that piece of the local model, after that many rounds if possible.
        timeout: How long a neighbour may be silent, in seconds.
        quarantined: Returns the peers that receive a mean, but do not contribute to it.
        interim: Returns this peer's part in a mean that was requested during the training, after this many steps.
        weight: Returns the weight of the local model.
        prefix: Begins each message, so that a peer can have several such objects.

    Attributes:
        received: The buffer in which incoming pieces of the mean are assembled.
        mean: The latest complete mean.
        num_left_out: How many peers are missing from the last mean that this peer computed.
        summands: The peers that have contributed to it.
        gathered: The `bytes_sent` and `bytes_received` for `gather`.
    """

    def __init__(
        self,
        peer: int,
        size: int,
        transport: Transport,
        read: Callable[[slice, int], Awaitable[Tensor]],
        timeout: float,
        quarantined: Callable[[], Collection[int]] = tuple,
        interim: Interim | None = None,
        weight: Callable[[], float] = lambda: 1.0,
        prefix: bytes = PREFIX,
    ) -> None:
        self.received: Tensor | None = None
        self.mean: Tensor | None = None
        self.num_left_out, self.summands = 0, set[int]()
        self.gathered = Counter[str]()
        self.quarantined, self.interim, self._weight = quarantined, interim, weight
        self._peer, self._num_elements, self._transport, self._read = peer, size, transport, read
        self._surveys: deque[int] = deque(maxlen=KEPT_SURVEYS)
        self._streams = streams = Streams(peer, transport, self._serve, timeout, prefix)
        self.receive, self.link_down, self.close = streams.receive, streams.link_down, streams.close

    def uses(self, neighbor: int) -> bool:
        """Return whether a transfer with this neighbour is in progress."""
        return any(j == neighbor for j, _ in self._streams.open)

    async def compute(self, others: Collection[int], round: int, tail: Tensor | None = None) -> Tensor:
        """Return the mean [d] of this model and those of the other peers, and send it to them. `tail` replaces its last elements."""
        self.received, mean = None, zeros(self._num_elements)
        own = Summand(lambda place: self._read(place, round), lambda: mean, tail=tail)
        tree = await self._all_reduce(others, "reduce", round, own)
        self.received, self.num_left_out = mean, len(others) - len(tree)
        return mean

    async def gather(self, others: Collection[int], tail: Tensor) -> Tensor:
        """Like `compute` during the training, but only this peer gets the mean [d]."""
        mean = zeros(self._num_elements)
        own = Summand(lambda place: self._read(place, 0), lambda: mean, tail=tail)
        await self._all_reduce(others, "gather", 0, own)
        return mean

    async def compute_interim(self, others: Collection[int], steps: int) -> None:
        """Average the summands from `interim`. This can overlap with `compute`, and leaves its result unchanged."""
        await self._all_reduce(others, "interim", steps)

    async def _all_reduce(self, others: Collection[int], kind: Kind, number: int, own: Summand | None = None) -> Rows:
        """Repeat the all-reduce until it succeeds, and return its tree."""
        faults = Counter[int]()
        while True:
            members = {self._peer, *(j for j in others if faults[j] < MAX_FAULTS)}
            rows = await self._survey(secrets.randbits(31), _ranges(members))
            links = {row[0]: members.intersection(row[1:]) for row in rows if row and row[0] in members}
            if unheard := set[int]().union(*links.values()) - links.keys():  # their replies may have passed a lost peer
                faults.update(unheard)
                continue
            tree = spanning_tree(self._peer, links)
            in_tree = [child for _, child in tree]
            peers = {self._peer, *in_tree}
            healthy = peers.difference(self.quarantined()) or {self._peer}
            request = Message(0, kind, number, tree + tuple((j,) for j in peers - healthy))
            try:
                await self._reduce_at_root(request, own)
            except StreamBroken as broken:
                faults.update([broken.peer] if broken.peer in in_tree else in_tree)
                await asyncio.sleep(RETRY_SECONDS)
            else:
                self.summands = healthy
                return tree

    async def fetch(self, neighbor: int) -> Tensor:
        """Return the finished mean [d] of a neighbour. The caller must compare its checksum, because pieces can be missing."""
        with suppress(StreamBroken), self._streams.request(neighbor, "fetch") as stream:
            await self._pass_down(stream, (), self._memory)
        return self._memory()

    async def _serve(self, stream: Stream, request: Message) -> None:
        if request.kind == "survey":
            if request.rows and request.number not in self._surveys:
                await stream.write(rows=await self._survey(request.number, request.rows))
        elif request.kind in ("reduce", "gather", "interim"):
            await self._reduce(stream, request)
        elif (mean := self.mean) is not None:
            for place in self._places():
                await stream.write(mean[place])
            await stream.drain()

    async def _survey(self, number: int, members: Rows) -> Rows:
        """Return a row (peer, *its neighbours) for this peer, and for each member that the survey reaches through it first.

        Args:
            members: The result of `_ranges`.
        """
        self._surveys.append(number)
        ranges, rows = [range(*row) for row in members if len(row) == 2], list[tuple[int, ...]]()
        neighbors = sorted(j for j in self._transport.linked() if any(j in each for each in ranges))
        with ExitStack() as stack:
            asked = [stack.enter_context(self._streams.request(j, "survey", number, members)) for j in neighbors]
            for stream in asked:
                with suppress(StreamBroken):
                    rows += await stream.read_rows()
        return *rows, (self._peer, *neighbors)

    async def _summand(self, request: Message) -> Summand:
        if request.kind in ("reduce", "gather"):
            return Summand(lambda place: self._read(place, request.number), self._memory)
        if self.interim is None:
            raise StreamBroken(self._peer)
        return await self.interim(request.number)

    async def _reduce_at_root(self, request: Message, own: Summand | None) -> None:
        with ExitStack() as stack:
            children = self._open_children(stack, request)
            own = own or await self._summand(request)
            weight, total_weight = await self._weights(children, request)
            if not total_weight:
                raise StreamBroken(self._peer)
            for place in self._places():
                piece = (await self._sum(place, own, weight, children)).div_(total_weight)
                if request.kind == "gather":
                    self.gathered.update(bytes_received=len(children) * piece.nbytes)
                if own.tail is not None and (end := place.stop - self._num_elements + len(own.tail)) > 0:
                    piece[-end:] = own.tail[max(end - len(piece), 0) : end]
                own.memory()[place] = piece
                for child in children if request.kind != "gather" else ():
                    await child.write(piece)
            own.on_mean()
            for child in children:
                await child.read_rows()

    async def _reduce(self, parent: Stream, request: Message) -> None:
        """Stream the sum of this subtree up and the mean down. Send an empty message when the whole subtree has the mean."""

        async def pass_up() -> None:
            weight, total_weight = await self._weights(children, request)
            await parent.write(zeros(1).fill_(total_weight))
            for place in self._places():
                await parent.write(piece := await self._sum(place, own, weight, children))
                if request.kind == "gather":
                    self.gathered.update(bytes_sent=piece.nbytes, bytes_received=len(children) * piece.nbytes)

        with ExitStack() as stack:
            children = self._open_children(stack, request)
            own = await self._summand(request)
            tasks = [asyncio.create_task(pass_up())]
            if request.kind != "gather":
                tasks.append(asyncio.create_task(self._pass_down(parent, children, own.memory)))
            for task in tasks:
                stack.callback(task.cancel)
            await asyncio.gather(*tasks)
            own.on_mean()
            for child in children:
                await child.read_rows()
            await parent.write()

    def _open_children(self, stack: ExitStack, request: Message) -> list[Stream]:
        """Forward a request. Its rows are the edges of the tree, and (peer,) for each peer that does not contribute."""
        tree, excluded = _subtree(self._peer, request.rows), tuple(row for row in request.rows if len(row) == 1)
        return [
            stack.enter_context(self._streams.request(j, request.kind, request.number, _subtree(j, tree) + excluded))
            for parent, j in tree
            if parent == self._peer
        ]

    async def _weights(self, children: Sequence[Stream], request: Message) -> tuple[float, float]:
        """Return the weight of this peer, and that of its whole subtree."""
        own = total = 0.0 if (self._peer,) in request.rows else self._weight()
        for child in children:
            weight = float(await child.read_piece(1))
            if weight < 0:
                raise StreamBroken(child.neighbor)
            total += weight
        return own, total

    async def _sum(self, place: slice, own: Summand, weight: float, children: Sequence[Stream]) -> Tensor:
        total = (await own.read(place)).mul_(weight) if weight else zeros(place.stop - place.start)
        for child in children:
            total.add_(await child.read_piece(len(total)))
        return total

    async def _pass_down(self, parent: Stream, children: Sequence[Stream], memory: Callable[[], Tensor]) -> None:
        for place in self._places():
            memory()[place] = piece = await parent.read_piece(place.stop - place.start)
            for child in children:
                await child.write(piece)

    def _places(self) -> Iterator[slice]:
        return (slice(at, min(at + PIECE, self._num_elements)) for at in range(0, self._num_elements, PIECE))

    def _memory(self) -> Tensor:
        if self.received is None or self.received is self.mean:
            self.received = zeros(self._num_elements)
        return self.received
