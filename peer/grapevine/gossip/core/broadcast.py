"""Reliable broadcast: every message of a process reaches every other process once, over any connected graph.

The relay algorithm sends its messages in this way. The protocol follows Plumtree (Leitao, Pereira, Rodrigues 2007).

Each process chooses a random id, its origin, and numbers its messages 1, 2, 3, ... All processes apply the messages of an origin in this
order. So one number for each origin describes which messages a process has received (`counts`).

- For each origin, a process chooses one neighbour as its parent, which sends it the messages of that origin. The other neighbours only
  announce the numbers of their newest messages. So the messages of an origin are sent along a tree.
- If a neighbour has announced a message and the parent does not deliver it in time, the neighbour becomes the new parent.
- If the link to the parent is lost, the process chooses another neighbour, but none of its own children. If only children are left, it
  stops sending them the messages, so that they choose other parents too. Later one of them announces new messages, and becomes the parent.
- New neighbours compare their counts, and each sends the missing messages from its log of recent messages.
- If a log does not contain them any more, the process that has applied fewer messages copies the whole state of the other one.

A link has no queue of its own. For each origin, it only stores which message of the log is the next one to send. The number of bytes that
are sent but not acknowledged is limited, so that messages wait at most about QUEUE_SECONDS in the network.

**Frames** are the messages between two neighbours. They must arrive in order, and not after their link is down. An origin has 16 bytes. A
number has 8 bytes, big-endian.

    Data      [1 | origin | number | body]    a message of this origin; peers forward these bytes unchanged
    Received  [2 | (origin | number)...]      the sender has applied the messages of each origin up to this number
    Graft     [3 | origin | number]           request: send all messages of this origin after this number, also future ones
    Prune     [4 | origin]                    request: send no more messages of this origin on this link
    Ack       [5 | number]                    the number of Data frames that have arrived on this link
    Gap       [6 | origin | number | rank]    the sender does not store this message any more; number 0: the receiver must copy its state
"""

import math
import struct
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

#: After this time, a process announces its new messages to a neighbour.
ANNOUNCE_SECONDS: Final = 0.1
#: The seconds in which a parent must deliver an announced message: at first, and at most. The time doubles with every change of the parent.
PATIENCE: Final = (0.3, 10.0)
#: If messages wait longer than this number of seconds behind others in the network, the sender slows down.
QUEUE_SECONDS: Final = 0.25
#: The smallest and the largest limit for the bytes that are on the way to a neighbour without an acknowledgement.
WINDOW: Final = (1 << 16, 1 << 23)
#: The shortest delay of a link is measured again after this number of seconds, because its route may have changed.
DELAY_SECONDS: Final = 30.0


ORIGIN_BYTES: Final = 16
#: The maximum number of origins in a run, which bounds the memory of a peer. Each process that starts uses a new origin.
MAX_ORIGINS: Final = 1 << 16


class Data(NamedTuple):
    origin: bytes
    number: int
    body: bytes


class Received(NamedTuple):
    counts: Mapping[bytes, int]


class Graft(NamedTuple):
    origin: bytes
    after: int


class Prune(NamedTuple):
    origin: bytes


class Ack(NamedTuple):
    received: int


class Rank(NamedTuple):
    """After a gap, the process with the smaller rank copies the state of the other one.

    Attributes:
        total: How many messages it has applied.
    """

    total: int
    origin: bytes


class Gap(NamedTuple):
    origin: bytes
    number: int
    rank: Rank


BroadcastFrame = Data | Received | Graft | Prune | Ack | Gap

_ENTRY: Final = struct.Struct(f">{ORIGIN_BYTES}sQ")
_GAP: Final = struct.Struct(f">{ORIGIN_BYTES}sQQ{ORIGIN_BYTES}s")


def encode(frame: BroadcastFrame) -> bytes:
    match frame:
        case Data(origin, number, body):
            return b"\x01" + _ENTRY.pack(origin, number) + body
        case Received(counts):
            return b"\x02" + b"".join(_ENTRY.pack(*entry) for entry in counts.items())
        case Graft(origin, after):
            return b"\x03" + _ENTRY.pack(origin, after)
        case Prune(origin):
            return b"\x04" + origin
        case Ack(received):
            return b"\x05" + received.to_bytes(8)
        case Gap(origin, number, rank):
            return b"\x06" + _GAP.pack(origin, number, *rank)


def decode(data: bytes) -> BroadcastFrame | None:
    """Return the frame that these bytes encode, or None if they are invalid."""
    kind, rest = data[:1], data[1:]
    if kind == b"\x01" and len(rest) > _ENTRY.size:
        return Data(rest[:ORIGIN_BYTES], int.from_bytes(rest[ORIGIN_BYTES : _ENTRY.size]), rest[_ENTRY.size :])
    if kind == b"\x02" and len(rest) % _ENTRY.size == 0 and len(rest) <= MAX_ORIGINS * _ENTRY.size:
        return Received(dict(_ENTRY.iter_unpack(rest)))
    if kind == b"\x03" and len(rest) == _ENTRY.size:
        return Graft(*_ENTRY.unpack(rest))
    if kind == b"\x04" and len(rest) == ORIGIN_BYTES:
        return Prune(rest)
    if kind == b"\x05" and len(rest) == 8:
        return Ack(int.from_bytes(rest))
    if kind == b"\x06" and len(rest) == _GAP.size:
        origin, number, *rank = _GAP.unpack(rest)
        return Gap(origin, number, Rank(*rank))
    return None


class InvalidFrame(Exception):
    """A neighbour sent a message that no correct peer sends. The caller must close the connection to it."""


@dataclass(slots=True)
class NeighborState:
    """The state of the broadcast for the link to one neighbour.

    Attributes:
        counts: For each origin, the number of the newest message that the neighbour is known to have.
        grafted: The origins that the neighbour has requested, each with the number of the last message sent.
        due: Those with messages to send.
        to_announce: The other origins that have new messages.
        in_flight: (time of sending, bytes) of the messages without an acknowledgement.
        window: The limit of `bytes_in_flight`.
        least_delays: The shortest time until an acknowledgement in the last period of DELAY_SECONDS, and in the one since `measured_at`.
        received: How many messages have arrived from the neighbour.
        acknowledged: How many messages the neighbour has acknowledged.
    """

    peer: int
    counts: dict[bytes, int] = field(default_factory=dict)
    grafted: dict[bytes, int] = field(default_factory=dict)
    due: dict[bytes, None] = field(default_factory=dict)
    to_announce: dict[bytes, None] = field(default_factory=dict)
    in_flight: deque[tuple[float, int]] = field(default_factory=deque)
    bytes_in_flight: int = 0
    window: int = 2 * WINDOW[0]
    least_delays: tuple[float, float] = (math.inf, math.inf)
    measured_at: float = 0.0
    received: int = 0
    acknowledged: int = 0


@dataclass(frozen=True, slots=True)
class _LateMessage:
    """A message that neighbour `peer` has announced at the time `since`, but that the parent has not delivered yet."""

    number: int
    since: float
    peer: int


class Broadcast:
    """The protocol of one process. `BroadcastLinks` passes in the events, and sends the frames that `take_frames` returns.

    Args:
        apply: Applies a new message, and returns False if it is invalid. The result may depend only on the bytes of the message and on
            settings that are equal on all peers.
        log_bytes: How many bytes of recent messages this process stores for neighbours that lack them.

    Attributes:
        copy_from: The neighbour whose whole state this process must copy (`restore`), or None.
    """

    def __init__(self, origin: bytes, apply: Callable[[Data], bool], log_bytes: int) -> None:
        self.origin = origin
        self.counts: dict[bytes, int] = {origin: 0}
        self.links: dict[int, NeighborState] = {}
        self.copy_from: int | None = None
        self._apply = apply
        self._log: dict[tuple[bytes, int], bytes] = {}  # oldest first
        self._log_bytes = 0
        self._max_log_bytes = log_bytes
        self._parents: dict[bytes, int] = {}
        self._late: dict[bytes, _LateMessage] = {}
        self._patience: dict[bytes, float] = {}
        self._announce_at = math.inf
        self._frames: list[tuple[int, BroadcastFrame]] = []

    def take_frames(self) -> list[tuple[int, BroadcastFrame]]:
        """Remove and return the frames that must be sent now, each with its receiver."""
        frames, self._frames = self._frames, []
        return frames

    @property
    def next_at(self) -> float:
        """The time at which `tick` is due."""
        return min([self._announce_at, *(late.since + self._patience_with(o) for o, late in self._late.items())])

    def messages_behind(self, peer: int) -> int:
        """Return how many messages that neighbour has not received or not acknowledged yet. 0 without a link to it."""
        link = self.links.get(peer) or NeighborState(peer)
        waiting = (self.counts[o] - max(link.grafted[o], link.counts.get(o, 0)) for o in link.due)
        return len(link.in_flight) + sum(max(n, 0) for n in waiting)

    # events

    def publish(self, body: bytes, now: float) -> None:
        """Send a message of this process to all others. The caller must apply the message to the state of this process itself."""
        self._add(Data(self.origin, self.counts[self.origin] + 1, body), None, now)

    def link_up(self, peer: int) -> None:
        self.links[peer] = NeighborState(peer)
        self._frames.append((peer, Received(dict(self.counts))))

    def link_down(self, peer: int) -> None:
        if self.links.pop(peer, None) is None:
            return
        if self.copy_from == peer:
            self.copy_from = None
        for origin in [o for o, parent in self._parents.items() if parent == peer]:
            self._find_parent(origin)

    def receive(self, peer: int, frame: BroadcastFrame, now: float) -> None:
        """Handle a frame from a neighbour. Raises InvalidFrame."""
        link = self.links[peer]
        match frame:
            case Data():
                self._on_data(link, frame, now)
            case Received(counts):
                for origin, number in counts.items():
                    link.counts[origin] = number
                    self._on_announcement(origin, link, now)
            case Graft(origin, after):
                if self._parents.get(origin) == peer:
                    self._find_parent(origin)  # the neighbour has no other source, so it can't be the parent
                link.grafted[origin] = link.counts[origin] = after
                link.due[origin] = None
                link.to_announce.pop(origin, None)
                self._send_due(link, now)
            case Prune(origin):
                link.grafted.pop(origin, None)
                link.due.pop(origin, None)
                if self._parents.get(origin) == peer:
                    self._find_parent(origin)
            case Ack(count):
                self._on_ack(link, count, now)
            case Gap():
                self._on_gap(peer, frame)
        if len(link.counts) > MAX_ORIGINS:
            raise InvalidFrame(f"it sent more than {MAX_ORIGINS} origins")

    def tick(self, now: float) -> None:
        """Do what is due at this time: announce new messages, and replace neighbours that deliver messages too late."""
        if now >= self._announce_at:
            self._announce_at = math.inf
            for peer, link in self.links.items():
                counts = {o: self.counts[o] for o in link.to_announce if link.counts.get(o, -1) < self.counts[o]}
                link.to_announce.clear()
                if counts:
                    self._frames.append((peer, Received(counts)))
        for origin, late in list(self._late.items()):
            if now >= late.since + self._patience_with(origin):
                self._replace_parent(origin, late, now)

    def restore(self, counts: Mapping[bytes, int], new_origin: bytes) -> bool:
        """Continue after this process has copied a state that contains the messages of each origin up to `counts`.

        Apply the messages again that only this process has, and return whether the log has all of them. If some of its own messages are
        missing, other processes would wait for them. So this process then continues under `new_origin`."""
        had, log = self.counts, self._log
        self.copy_from = None
        self.counts = {origin: counts.get(origin, 0) for origin in {**had, **counts}}
        self._log, self._log_bytes = {}, 0
        parents, self._parents = self._parents, {}
        self._late.clear()
        for (origin, number), body in log.items():
            message = Data(origin, number, body)
            if number <= self.counts[origin]:
                self._store(message)
            elif number == self.counts[origin] + 1 and self._apply(message):
                self.counts[origin] = number
                self._store(message)
        is_complete = all(self.counts[origin] >= number for origin, number in had.items())
        if self.counts[self.origin] < had[self.origin]:
            self.origin = new_origin
            self.counts[new_origin] = 0
        for origin, parent in parents.items():
            if parent in self.links:
                self._frames.append((parent, Prune(origin)))
        for peer, link in self.links.items():
            self._frames.append((peer, Received(dict(self.counts))))
            link.to_announce.clear()
            link.due.update(dict.fromkeys(link.grafted))
        for origin in self.counts:
            self._find_parent(origin)
        return is_complete

    # payloads

    def _on_data(self, link: NeighborState, message: Data, now: float) -> None:
        link.received += 1
        self._frames.append((link.peer, Ack(link.received)))
        origin, number, _ = message
        have = self.counts.get(origin, 0)
        link.counts[origin] = max(link.counts.get(origin, 0), number)
        if self._parents.get(origin, link.peer) != link.peer or origin == self.origin:
            self._frames.append((link.peer, Prune(origin)))
        if number != have + 1 or origin == self.origin:
            return  # it is a duplicate, or the parent will send the missing messages
        if not self._apply(message):
            raise InvalidFrame("it sent an invalid change")
        late = self._late.get(origin)
        if late is not None and number >= late.number:
            del self._late[origin]
            self._patience[origin] = max(self._patience_with(origin) * 0.9, PATIENCE[0])
        self._add(message, link.peer, now)

    def _add(self, message: Data, source: int | None, now: float) -> None:
        """Store a new message, send it to the children, and announce it to the other neighbours.

        Args:
            source: None for an own message.
        """
        origin, number, _ = message
        self.counts[origin] = number
        self._store(message)
        for peer, link in self.links.items():
            if peer == source:
                continue
            if origin in link.grafted:
                link.due[origin] = None
                self._send_due(link, now)
            else:
                link.to_announce[origin] = None
                self._announce_at = min(self._announce_at, now + ANNOUNCE_SECONDS)

    def _store(self, message: Data) -> None:
        self._log[message.origin, message.number] = message.body
        self._log_bytes += len(message.body)
        while self._log_bytes > self._max_log_bytes and len(self._log) > 1:
            self._log_bytes -= len(self._log.pop(next(iter(self._log))))

    def _send_due(self, link: NeighborState, now: float) -> None:
        """Send a neighbour the messages that it has requested, until its window is full. The origins take turns."""
        while link.due and (not link.in_flight or link.bytes_in_flight < link.window):
            origin = next(iter(link.due))
            del link.due[origin]
            number = max(link.grafted[origin], link.counts.get(origin, 0)) + 1
            if number > self.counts.get(origin, 0):
                continue
            body = self._log.get((origin, number))
            if body is None:
                del link.grafted[origin]
                self._frames.append((link.peer, Gap(origin, number, self._rank)))
                continue
            link.grafted[origin] = number
            link.due[origin] = None
            link.in_flight.append((now, len(body)))
            link.bytes_in_flight += len(body)
            self._frames.append((link.peer, Data(origin, number, body)))

    def _on_ack(self, link: NeighborState, count: int, now: float) -> None:
        while link.acknowledged < count and link.in_flight:
            sent_at, size = link.in_flight.popleft()
            link.acknowledged += 1
            link.bytes_in_flight -= size
            delay = now - sent_at
            before, least = link.least_delays
            if now > link.measured_at + DELAY_SECONDS:
                before, least, link.measured_at = least, math.inf, now
                # Send less while the shortest delay is measured. Otherwise it would contain the time in the queue of this link.
                link.window = max(link.window // 2, WINDOW[0])
            link.least_delays = before, min(least, delay)
            if delay > min(link.least_delays) + QUEUE_SECONDS:
                link.window = max(link.window - size // 2, WINDOW[0])
            else:
                link.window = min(link.window + size, WINDOW[1])
        self._send_due(link, now)

    def _on_gap(self, peer: int, gap: Gap) -> None:
        """Handle a neighbour that can't send the next message of an origin. The end with the smaller rank must copy a state."""
        origin, number, rank = gap
        if number not in (0, self.counts.get(origin, 0) + 1):
            return  # this process has copied a state since the request
        if self._parents.get(origin) == peer:
            del self._parents[origin]
        if self._rank < rank:
            self.copy_from = peer
        else:
            self._frames.append((peer, Gap(origin, 0, self._rank)))

    @property
    def _rank(self) -> Rank:
        return Rank(sum(self.counts.values()), self.origin)

    # parents

    def _patience_with(self, origin: bytes) -> float:
        return self._patience.get(origin, PATIENCE[0])

    def _on_announcement(self, origin: bytes, link: NeighborState, now: float) -> None:
        """Choose the announcing neighbour as the parent if there is none. Otherwise the parent must deliver the message in time."""
        announced, have = link.counts[origin], self.counts.get(origin, 0)
        if origin == self.origin or announced < have:
            return
        if origin not in self._parents:
            if announced > have or origin not in link.grafted:
                self._graft(origin, link)
        elif announced > have and origin not in self._late:
            self._late[origin] = _LateMessage(announced, now, link.peer)

    def _graft(self, origin: bytes, link: NeighborState) -> None:
        self._parents[origin] = link.peer
        self._frames.append((link.peer, Graft(origin, self.counts.setdefault(origin, 0))))

    def _find_parent(self, origin: bytes) -> None:
        """Choose the neighbour with the most messages of this origin as the parent. If there are only children, release them."""
        self._parents.pop(origin, None)
        self._late.pop(origin, None)
        if origin == self.origin:
            return
        have = self.counts.get(origin, 0)
        sources = [
            link for link in self.links.values() if origin not in link.grafted and link.counts.get(origin, -1) >= have
        ]
        if sources:
            self._graft(origin, max(sources, key=lambda link: link.counts[origin]))
            return
        for peer, link in self.links.items():
            if link.grafted.pop(origin, None) is not None:
                link.due.pop(origin, None)
                self._frames.append((peer, Prune(origin)))

    def _replace_parent(self, origin: bytes, late: _LateMessage, now: float) -> None:
        """Choose the neighbour that announced a late message as the parent, if it is still connected and has the message."""
        del self._late[origin]
        old, link = self._parents.get(origin), self.links.get(late.peer)
        if link is None or link.counts.get(origin, 0) < late.number:
            return
        if old is not None and old != late.peer:  # if the parent itself announced the message, the Graft was lost
            self._frames.append((old, Prune(origin)))
        self._patience[origin] = min(2 * self._patience_with(origin), PATIENCE[1])
        self._graft(origin, link)
        self._late[origin] = _LateMessage(late.number, now, late.peer)


class BroadcastLinks:
    """Connects a `Broadcast` to the links and the clock of a real or a simulated peer.

    Args:
        send: Sends a frame to a neighbour.
        call_at: Calls a function at a time of the clock `now`.
    """

    def __init__(
        self,
        broadcast: Broadcast,
        send: Callable[[int, BroadcastFrame], None],
        now: Callable[[], float],
        call_at: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self.broadcast = broadcast
        self._send = send
        self._now = now
        self._call_at = call_at
        self._tick_at = math.inf

    def publish(self, message: bytes) -> None:
        self.broadcast.publish(message, self._now())
        self.flush()

    def link_up(self, peer: int) -> None:
        self.broadcast.link_up(peer)
        self.flush()

    def link_down(self, peer: int) -> None:
        self.broadcast.link_down(peer)
        self.flush()

    def receive(self, peer: int, frame: BroadcastFrame | None) -> str:
        """Handle a result of `decode`. Return "" if it is valid, otherwise what is wrong with it."""
        if peer not in self.broadcast.links:
            return ""  # the link has just been closed
        if frame is None:
            return "it sent an invalid message"
        try:
            self.broadcast.receive(peer, frame, self._now())
        except InvalidFrame as invalid:
            return str(invalid)
        self.flush()
        return ""

    def flush(self) -> None:
        """Send the prepared frames, and schedule the next tick unless an earlier one is scheduled."""
        for peer, frame in self.broadcast.take_frames():
            self._send(peer, frame)
        if (when := self.broadcast.next_at) < self._tick_at:
            self._tick_at = max(when, self._now())
            self._call_at(self._tick_at, partial(self._tick, self._tick_at))

    def _tick(self, when: float) -> None:
        if when == self._tick_at:
            self._tick_at = math.inf
            self.broadcast.tick(max(when, self._now()))
            self.flush()
