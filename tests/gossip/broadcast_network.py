"""Simulates a network of processes in virtual time, to test the broadcast. Its connections have delays and can break."""

import heapq
import math
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from grapevine.gossip.core.broadcast import Broadcast, BroadcastFrame, Data, decode, encode

MODULUS = 1 << 64


class Node:
    """A process that broadcasts random numbers. Its state is the sum of the numbers of all processes.

    The sum stands for a model. Numbers may be added in any order, like changes of a model."""

    def __init__(self, origin: bytes, log_bytes: int) -> None:
        self.sum = 0
        self.broadcast = Broadcast(origin, self.apply, log_bytes)

    def apply(self, message: Data) -> bool:
        self.sum = (self.sum + int.from_bytes(message.body)) % MODULUS
        return True

    def publish(self, value: int, now: float) -> None:
        self.sum = (self.sum + value) % MODULUS
        self.broadcast.publish(value.to_bytes(8), now)


@dataclass(order=True)
class _Event:
    at: float
    number: int
    callback: Callable[[], None] = field(compare=False)


class Network:
    """Processes and the connections between them.

    delays: for each connection, how many seconds a frame needs to the other end.
    up: the connections that are open, each with a unique id.
    sent: how many frames of each type were sent.
    silent_links: connections that are open, but deliver nothing.
    copies_missing_states: whether a process copies the state of another one when its broadcast requires this.
    num_copies: how often a process has done so."""

    def __init__(self, seed: int = 0, log_bytes: int = 1 << 20) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.nodes: dict[int, Node] = {}
        self.delays: dict[frozenset[int], float] = {}
        self.up: dict[frozenset[int], int] = {}
        self.sent: dict[type[BroadcastFrame], int] = {}
        self._log_bytes = log_bytes
        self._events: list[_Event] = []
        self._counter = 0
        self._last_arrivals: dict[tuple[int, int], float] = {}
        self._next_ticks: dict[bytes, float] = {}
        self.copies_missing_states = False
        self.num_copies = 0
        self.duplicates = 0  # how many messages arrived at a process that had them already
        self.silent_links: set[frozenset[int]] = set()

    def at(self, time: float, callback: Callable[[], None]) -> None:
        self._counter += 1
        heapq.heappush(self._events, _Event(time, self._counter, callback))

    def start(self, i: int) -> Node:
        self.nodes[i] = Node(self.random.randbytes(16), self._log_bytes)
        return self.nodes[i]

    def link(self, i: int, j: int, delay: float | None = None) -> None:
        pair = frozenset((i, j))
        if pair in self.up or i not in self.nodes or j not in self.nodes:
            return
        self.delays.setdefault(pair, delay or self.random.uniform(0.001, 0.02))
        self._counter += 1
        self.up[pair] = self._counter
        for a, b in ((i, j), (j, i)):
            self.nodes[a].broadcast.link_up(b)
            self.flush(a)

    def cut(self, i: int, j: int) -> None:
        if self.up.pop(frozenset((i, j)), None) is not None:
            for a, b in ((i, j), (j, i)):
                if a in self.nodes:
                    self.nodes[a].broadcast.link_down(b)
                    self.flush(a)

    def kill(self, i: int) -> None:
        if i not in self.nodes:
            return
        for pair in [pair for pair in self.up if i in pair]:
            self.cut(*pair)
        del self.nodes[i]

    def copy(self, i: int, j: int) -> None:
        """Replace the state of process i by that of process j."""
        node, source = self.nodes[i], self.nodes[j]
        node.sum = source.sum
        node.broadcast.restore(dict(source.broadcast.counts), self.random.randbytes(16))
        self.flush(i)

    def restart(self, i: int, edges: Iterable[frozenset[int]]) -> None:
        """Start process i again, with the state of another process. Then restore those of the connections `edges` that belong to it."""
        if i in self.nodes:
            return
        self.start(i)
        self.copy(i, self.random.choice([j for j in self.nodes if j != i]))
        for edge in edges:
            if i in edge:
                self.link(*edge)

    def publish(self, i: int) -> None:
        self.nodes[i].publish(self.random.randrange(MODULUS), self.now)
        self.flush(i)

    def flush(self, i: int) -> None:
        broadcast = self.nodes[i].broadcast
        for j, frame in broadcast.take_frames():
            pair = frozenset((i, j))
            if pair not in self.up or pair in self.silent_links:
                continue
            self.sent[type(frame)] = self.sent.get(type(frame), 0) + 1
            arrives = max(
                self.now + self.delays[pair] * self.random.uniform(0.8, 1.2), self._last_arrivals.get((i, j), 0.0)
            )
            self._last_arrivals[i, j] = arrives
            self.at(arrives, self._delivery(i, j, encode(frame), self.up[pair]))
        if (time := max(broadcast.next_at, self.now)) < self._next_ticks.get(broadcast.origin, math.inf):
            self._next_ticks[broadcast.origin] = time
            self.at(time, lambda: self._tick(i, broadcast))
        if (
            self.copies_missing_states
            and (source := broadcast.copy_from) is not None
            and frozenset((i, source)) in self.up
        ):
            self.num_copies += 1
            self.copy(i, source)

    def _delivery(self, i: int, j: int, data: bytes, link_id: int) -> Callable[[], None]:
        def deliver() -> None:
            if self.up.get(frozenset((i, j))) == link_id:
                frame = decode(data)
                assert frame is not None
                broadcast = self.nodes[j].broadcast
                self.duplicates += isinstance(frame, Data) and frame.number <= broadcast.counts.get(frame.origin, 0)
                broadcast.receive(i, frame, self.now)
                self.flush(j)

        return deliver

    def _tick(self, i: int, broadcast: Broadcast) -> None:
        self._next_ticks.pop(broadcast.origin, None)
        if i in self.nodes and self.nodes[i].broadcast is broadcast:
            broadcast.tick(self.now)
            self.flush(i)

    def run(self, until: float) -> None:
        while self._events and self._events[0].at <= until:
            event = heapq.heappop(self._events)
            self.now = max(self.now, event.at)
            event.callback()
        self.now = until

    def steps(self, begin: float, end: float, every: float, publishers: Iterable[int]) -> None:
        """Let each of these processes publish a message about every `every` seconds, from time `begin` to time `end`."""
        for i in publishers:
            time = begin + self.random.random() * every
            while time < end:
                self.at(time, lambda i=i: self.publish(i) if i in self.nodes else None)  # type: ignore[misc]
                time += every * self.random.uniform(0.9, 1.1)
