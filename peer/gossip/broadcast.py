"""Reliable broadcast: every message of a process reaches every other process once, over any connected graph. This module does no I/O.

The relay algorithm sends its messages in this way. The protocol follows Plumtree (Leitao, Pereira, Rodrigues 2007).

Each process chooses a random id, its origin, and numbers its messages 1, 2, 3, ... All processes apply the messages of an origin in this
order. So one number for each origin describes which messages a process has received (`counts`).

- For each origin, a process chooses one neighbour as its parent, and sends it a Graft frame. The parent then sends it the messages of that
  origin. The other neighbours send only the numbers of their newest messages. So the messages of an origin travel along a tree.
- If a neighbour has announced a message and the parent does not deliver it in time, the neighbour becomes the new parent. The process sends
  the old parent a Prune frame. This replaces a parent that is silent or has a slow link.
- If the link to the parent is lost, the process chooses another neighbour. But its own children, which receive the messages from this
  process, can't be its parent. If only children are left, the process stops sending them the messages, so that they choose other parents
  too. Later one of them announces new messages, and becomes the parent.
- New neighbours compare their counts, and each sends the missing messages from its log, which contains the recent messages.
- If a log does not contain the missing messages any more, one of the two processes copies the whole state of the other one (`copy_from`,
  `restore`). It is the process that has applied fewer messages, which has the smaller rank.

A link has no queue of its own. For each origin, it only stores which message of the log is the next one to send. The number of bytes that
are sent but not acknowledged is limited, so that messages wait at most about QUEUE_SECONDS in the network. `log_bytes` and MAX_ORIGINS
limit the memory.

The host passes in each event with the time, and sends the frames that `take_frames` returns. The frames of a link must arrive in order. A
frame must not arrive after its link is down.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from grapevine.gossip.frames import MAX_ORIGINS, Ack, Data, Frame, Gap, Graft, Prune, Rank, Received

#: After this number of seconds, a process announces its new messages to a neighbour.
ANNOUNCE_SECONDS: Final = 0.1
#: When a neighbour has announced a message, the parent (the neighbour that must send it) has this number of seconds to deliver it: at
#: first, and at most. The time doubles with every change of the parent.
PATIENCE: Final = (0.3, 10.0)
#: If messages wait longer than this number of seconds behind others in the network, the sender slows down.
QUEUE_SECONDS: Final = 0.25
#: The number of bytes that may be on the way to a neighbour without an acknowledgement is limited. This is the smallest and the largest
#: limit.
WINDOW: Final = (1 << 16, 1 << 23)
#: The shortest delay of a link is measured again after this number of seconds, because its route may have changed.
DELAY_SECONDS: Final = 30.0


class InvalidFrame(Exception):
    """A neighbour sent a message that no correct peer sends. The host must close the connection to it."""


@dataclass(slots=True)
class NeighborState:
    """The state of the broadcast for the connection to one neighbour. An origin is the id of a process that sends messages to all others.

    counts: for each origin, the number of the newest message that the neighbour is known to have.
    grafted: the origins whose messages the neighbour has requested from this process, each with the number of the last message sent.
    due: those of them that have messages to send.
    to_announce: the origins with new messages that must still be announced to the neighbour, because it receives them from another process.
    in_flight: the messages that the neighbour has not acknowledged yet: the time of sending, and the size in bytes.
    window: the limit of `bytes_in_flight`. It adapts to the speed of the connection.
    delay: the mean time in seconds until the neighbour acknowledges a message.
    least_delays: the shortest such time in the last period of DELAY_SECONDS, and the shortest one in the present period, which began at
    `measured_at`.
    received, acknowledged: how many messages have arrived from the neighbour, and how many messages the neighbour has acknowledged.
    """

    peer: int
    counts: dict[bytes, int] = field(default_factory=dict)
    grafted: dict[bytes, int] = field(default_factory=dict)
    due: dict[bytes, None] = field(default_factory=dict)
    to_announce: dict[bytes, None] = field(default_factory=dict)
    in_flight: deque[tuple[float, int]] = field(default_factory=deque)
    bytes_in_flight: int = 0
    window: int = 2 * WINDOW[0]
    delay: float = math.nan
    least_delays: tuple[float, float] = (math.inf, math.inf)
    measured_at: float = 0.0
    received: int = 0
    acknowledged: int = 0


@dataclass(frozen=True, slots=True)
class _LateMessage:
    """A message that a neighbour has announced, but that has not arrived yet from the neighbour that must send it (the parent).

    number: its number. since: the time of the announcement. peer: the neighbour that announced it.
    """

    number: int
    since: float
    peer: int


class Broadcast:
    """One process of a broadcast, in which every message of a process reaches every other process once.

    origin: the random id of this process.
    apply: a function that applies a new message. It gets the messages of each process in order, and returns False if the message is
    invalid. The result may depend only on the bytes of the message and on settings that are equal on all peers.
    log_bytes: how many bytes of recent messages this process stores, so that it can send them to neighbours that lack them.
    copy_from: the neighbour whose whole state this process must copy, because the neighbour does not store the missing messages any more.
    None: this is not necessary.
    """

    def __init__(self, origin: bytes, apply: Callable[[Data], bool], log_bytes: int) -> None:
        self.origin = origin
        self.counts: dict[bytes, int] = {origin: 0}
        self.links: dict[int, NeighborState] = {}
        self.copy_from: int | None = None
        self.duplicates = 0
        self._apply = apply
        self._log: dict[tuple[bytes, int], bytes] = {}  # oldest first
        self._log_bytes = 0
        self._max_log_bytes = log_bytes
        self._parents: dict[bytes, int] = {}
        self._late: dict[bytes, _LateMessage] = {}
        self._patience: dict[bytes, float] = {}
        self._announce_at = math.inf
        self._frames: list[tuple[int, Frame]] = []

    def take_frames(self) -> list[tuple[int, Frame]]:
        """Return the messages (frames) that must be sent now, each with the neighbour that must receive it, and remove them from this
        object."""
        frames, self._frames = self._frames, []
        return frames

    @property
    def next_at(self) -> float:
        """The time at which the host must call `tick`, because something is due then."""
        return min([self._announce_at, *(late.since + self._patience_with(o) for o, late in self._late.items())])

    def messages_behind(self, peer: int) -> int:
        """Return how many messages that neighbour has not received or not acknowledged yet."""
        link = self.links[peer]
        waiting = (self.counts[o] - max(link.grafted[o], link.counts.get(o, 0)) for o in link.due)
        return len(link.in_flight) + sum(max(n, 0) for n in waiting)

    # events

    def publish(self, body: bytes, now: float) -> None:
        """Send a message of this process to all others. The caller must apply the message to the state of this process itself."""
        self._add(Data(self.origin, self.counts[self.origin] + 1, body), None, now)

    def link_up(self, peer: int) -> None:
        """Handle a new connection to this neighbour: send it the numbers of the newest known messages."""
        self.links[peer] = NeighborState(peer)
        self._frames.append((peer, Received(dict(self.counts))))

    def link_down(self, peer: int) -> None:
        """Handle the end of the connection to a neighbour. All data that was on the way is lost."""
        if self.links.pop(peer, None) is None:
            return
        if self.copy_from == peer:
            self.copy_from = None
        for origin in [o for o, parent in self._parents.items() if parent == peer]:
            self._find_parent(origin)

    def receive(self, peer: int, frame: Frame, now: float) -> None:
        """Handle a message (frame) from a neighbour. Raises InvalidFrame if no correct peer sends such a message."""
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
        """Continue after this process has copied the state of another one. That state contains the messages of each process up to `counts`.

        This process may have messages that the copied state does not contain. They are applied again. Return whether this process still
        stores all of them. If some of its own messages are missing, other processes can't receive them any more either, and would wait for
        them. So this process sends its following messages under a new id, `new_origin`.
        """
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
        if number <= have:
            self.duplicates += 1
            return
        if number > have + 1 or origin == self.origin:
            return  # the parent will send the missing messages
        if not self._apply(message):
            raise InvalidFrame("it sent an invalid change")
        late = self._late.get(origin)
        if late is not None and number >= late.number:
            del self._late[origin]
            self._patience[origin] = max(self._patience_with(origin) * 0.9, PATIENCE[0])
        self._add(message, link.peer, now)

    def _add(self, message: Data, source: int | None, now: float) -> None:
        """Store a new message, and send it to the neighbours that receive such messages from this process. Announce it to the other
        neighbours.

        source: the neighbour from which it came. None: it is a message of this process.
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
        """Send a neighbour the messages that it has requested, until too many bytes are on the way. The messages of different processes
        take turns."""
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
            link.delay = delay if math.isnan(link.delay) else link.delay + 0.1 * (delay - link.delay)
            before, least = link.least_delays
            if now > link.measured_at + DELAY_SECONDS:
                before, least, link.measured_at = least, math.inf, now
                # Send less while the shortest delay is measured. Otherwise it would contain the time that messages wait in the queue of
                # this link.
                link.window = max(link.window // 2, WINDOW[0])
            link.least_delays = before, min(least, delay)
            if delay > min(link.least_delays) + QUEUE_SECONDS:
                link.window = max(link.window - size // 2, WINDOW[0])
            else:
                link.window = min(link.window + size, WINDOW[1])
        self._send_due(link, now)

    def _on_gap(self, peer: int, gap: Gap) -> None:
        """Handle the report of a neighbour that it does not store the next message of an origin any more. So the missing messages can't be
        sent.

        Then the end that has applied fewer messages (with the smaller rank) must copy the state of the other end.
        """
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
        """Handle a neighbour's announcement that it has new messages of an origin (the id of a process).

        If no neighbour sends this process the messages of this origin yet, the announcing one is asked to do so and becomes the parent.
        Otherwise the parent must deliver the announced message in time.
        """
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
        """Choose the neighbour that must send this process the messages of this origin (the parent). It is the one that has the most of
        them.

        A neighbour that receives these messages from this process (a child) can't be the parent. If there are only such neighbours, stop
        sending them the messages, so that each of them chooses another parent.
        """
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
        """A message of this origin is late. Request it from the neighbour that announced it, and receive all messages of the origin from
        there from now on.

        The neighbour must still be connected and able to send the message. Otherwise nothing changes.
        """
        del self._late[origin]
        old, link = self._parents.get(origin), self.links.get(late.peer)
        if link is None or link.counts.get(origin, 0) < late.number:
            return
        if old is not None and old != late.peer:  # if the parent itself announced the message, the Graft was lost
            self._frames.append((old, Prune(origin)))
        self._patience[origin] = min(2 * self._patience_with(origin), PATIENCE[1])
        self._graft(origin, link)
        self._late[origin] = _LateMessage(late.number, now, late.peer)
