"""The control protocol of one peer. It decides for which peers this one waits, and when its round ends.

The daemon and the simulator use the same implementation. They pass in each event with the time, and a `Sender` for messages.
This module uses no clock, no network and no thread.

Peers send two kinds of control messages:

- Records: each peer publishes a record about itself (members.py). From the records and its own connections, a peer computes which peers
  take part in a round, and which of them it can reach.
- CLOSED messages (`Closed`): a peer has finished its batch of a round, or closed the round. If the closing policy (the rule for when a
  round ends) needs the message of each peer, peers forward each message once. Otherwise they forward only the first one of each round,
  because later ones change nothing.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from grapevine.gossip.closing import LEFT_BEHIND, ClosedRounds, CloseReason, ClosingPolicy
from grapevine.gossip.digest import Digest
from grapevine.gossip.members import MAX_BROKEN_LINKS, SLOT_KEPT_SECONDS, Member, Members, NewRecord, Proposal, State
from grapevine.gossip.suspects import Suspects
from grapevine.topology import RandomGraphSchedule, Schedule

#: If `receive_closed` returns one of these values, the round may end now, so the host must call `decide`.
MAY_END_ROUND: Final = ("new", "future")
#: If a neighbour is more than this number of rounds behind this peer, it has missed messages. This peer then sends it the newest ones
#: again.
STALE_ROUNDS: Final = 2


class Closed(NamedTuple):
    """The control message with which a peer reports that it has finished its batch of a round, or that it has closed the round."""

    peer: int
    round: int


class Sender(Protocol):
    """Sends control messages to the connected peers. Both methods return False if there is no connection or if its queue is full."""

    def send_closed(self, peer: int, closed: Closed) -> bool: ...

    def send_members(self, peer: int, members: Sequence[Member], *, at_once: bool) -> bool:
        """Send records of peers, at most MAX_IN_MESSAGE. at_once: False for periodic records, which must not delay other messages."""


class Status(enum.StrEnum):
    """The status of a peer, as another peer sees it.

    SUSPECT: the peer sent nothing before a deadline, or no path of connections leads to it. ABSENT: no process has had this place in the
    run yet.
    """

    ALIVE = "alive"
    SUSPECT = "suspect"
    LEFT = "left"
    ABSENT = "absent"


class Coordination:
    """The control protocol of one peer. It decides for which peers this one waits, and when its round ends. It is also the `RoundView` that
    the closing policy (the rule for when a round ends) reads.

    Attributes for the host:
    closed_by: the peer that closed the last round first, according to the messages that have arrived.
    waited_for: the peers for which this peer waited at the end of the last round, after it had finished its own batch. With closing policy
    `barrier` this is the last peer to finish. Empty if this peer did not wait.
    new_links: the peers to which there is a new link, on which no exchange has started yet.
    requests: without common rounds, the peers that have started to send a vector, each with the number of its round.
    has_begun: whether another peer trains already.
    is_late: whether the others began to train without this peer. Then it must copy the state of a peer that trains. `has_begun` and
    `is_late` are valid until this peer trains.

    Parameters:
    payload_means_closed: whether a vector of round k proves that its sender has closed round k. Otherwise it proves this only for the round
    before.
    round_timeout: the maximum duration of a round in seconds.
    idle: the peers that compute no gradients. No peer waits for them.
    process, all_train: see `Member` and `Members`.
    """

    __slots__ = (
        *(
            "_closing",
            "_connected",
            "_graph",
            "_has_rounds",
            "_idle",
            "_last_awaited",
            "_links",
            "_missing",
            "_newest_forwarded",
            "_ring",
        ),
        *("_own_closed", "_payload_means_closed", "_reached", "_round_timeout", "_schedule", "_sender", "_sent_closed"),
        *("_view_of", "_was_first", "_without_link", "closed", "closed_by", "has_begun", "is_late", "is_open"),
        *("members", "new_links", "opened_at", "own_done", "peer", "requests", "round", "suspects", "waited_for"),
    )

    def __init__(
        self,
        peer: int,
        schedule: Schedule,
        closing: ClosingPolicy,
        sender: Sender,
        *,
        payload_means_closed: bool,
        round_timeout: float,
        idle: Collection[int] = (),
        process: int = 0,
        all_train: bool = False,
    ) -> None:
        self.peer = peer
        self.members = Members(peer, schedule.num_peers, process=process, all_train=all_train)
        if not isinstance(schedule, RandomGraphSchedule):
            self.members.neighbors = lambda slot: schedule.links(0, slot)
        self.suspects = Suspects()
        self.closed = ClosedRounds(window=16 + schedule.num_peers)
        self.round = 0
        self.opened_at = 0.0
        self.own_done = False
        self.is_open = self.has_begun = self.is_late = False
        self.closed_by = self.peer
        self.waited_for: tuple[int, ...] = ()
        self.new_links: set[int] = set()
        self.requests: dict[int, int] = {}
        self._schedule = schedule
        self._closing = closing
        self._has_rounds = closing.closed_sent_at != "never"
        self._sender = sender
        self._payload_means_closed = payload_means_closed
        self._round_timeout = round_timeout
        self._idle = frozenset(idle)
        self._links: dict[int, int] = {}  # peer -> the process at the other end
        self._without_link: set[int] = set()  # peers to which there should be a link
        self._own_closed = self._newest_forwarded = -1
        self._sent_closed = self._was_first = False  # in the current round
        self._last_awaited: tuple[int, ...] = (self.peer,)  # the peers for which this peer has waited last
        self._graph: object = None  # the control graph of the current round
        #: For sums along a ring (views.py): the neighbours of each member of the current view.
        self._ring: Mapping[int, tuple[int, ...]] | None = None
        # A cache for the round `_view_of`, computed from the records, the links and the suspects.
        self._view_of = -1
        self._reached: set[int] | None = None  # the peers that take part and are reachable
        self._missing: set[int] | None = None  # the reachable peers that the round waits for
        self._connected: set[int] | None = None  # the members that are not lost

    # the round

    def open(self, now: float) -> None:
        """Begin the current round. The host calls this when the computation of the first gradient starts."""
        self.opened_at, self.is_open, self._sent_closed, self._was_first = now, True, False, False
        graph = self._schedule.control_graph(self.round)
        if graph is not self._graph:
            self._graph = graph
            self._without_link.update(graph.neighbors(self.peer))
            self._update_links(now)

    def decide(self, own_done: bool | None, now: float) -> tuple[CloseReason | None, float]:
        """Decide whether the current round ends now. Return (the reason or None, the time at which the host must call this method again at
        the latest).

        The method also sends the message that this peer has finished its batch or closed the round, when that is due. The host must also
        call the method when another method reports a change, and when this peer has finished its batch.

        own_done: whether this peer has finished its batch. None for a peer that computes no gradients: its batch counts as finished when
        all other peers have closed the round.
        """
        if own_done is None:
            own_done = not self.waits()
        if not self._has_rounds and self.suspects:
            self.suspects.retry(self._links, now)
        self.own_done = own_done
        has_waited = self._sent_closed
        if own_done and not has_waited and self._closing.closed_sent_at == "batch":
            self._send_own_closed(now)
        reason = self._closing.decide(self, now)
        last_awaited = self._last_awaited
        if reason is None:
            give_up_at = self.opened_at + self._round_timeout
            if now < give_up_at:
                wake_at = self._closing.wake_at(self)
                return None, give_up_at if wake_at is None else min(wake_at, give_up_at)
            reason = CloseReason.TIMEOUT
            last_awaited = tuple(sorted(self.silent())) if self._has_rounds else ()
            for silent in last_awaited:
                self.mark_timed_out(silent)
        if not self._sent_closed and reason is not CloseReason.PEER_CLOSED and self._has_rounds:
            self._send_own_closed(now)
        self.is_open = False
        first = self.closed.first(self.round)
        self.closed_by = self.peer if first is None or self._was_first else first
        self.waited_for = last_awaited if has_waited else ()
        return reason, now

    def _send_own_closed(self, now: float) -> None:
        self._sent_closed = True
        self._was_first = self.ahead < 0
        self._closing.observe(now - self.opened_at)
        if self.round > self._own_closed:
            self._own_closed = self.round
            if self._is_forwarded(self.round):
                self._forward(Closed(self.peer, self.round), self.peer)

    # the RoundView

    @property
    def ahead(self) -> int:
        return self.closed.furthest - self.round

    def neighbors_ahead(self) -> int:
        newest = self.closed.newest()
        return max((newest.get(j, -1) for j in self._neighbors(self.round)), default=-1) - self.round

    def waits(self) -> bool:
        return bool(self._update_missing())

    def closed_neighbors(self) -> tuple[int, int]:
        reached = self._update_reached()
        living = [j for j in self._neighbors(self.round) if reached is None or j in reached]
        return sum(self.closed.has_closed(j, self.round) for j in living), len(living)

    def silent(self) -> set[int]:
        """Return the peers for which this round waits.

        They take part in the round, compute gradients and are reachable, but no message has arrived yet that they have closed the round.
        """
        return set(self._update_missing())

    def _update_missing(self) -> set[int]:
        reached = self._update_reached()
        if self._missing is None:
            expected = reached if reached is not None else set(range(self.members.num_slots)) - {self.peer}
            self._missing = expected - self.closed.closed(self.round) - self._idle
        return self._missing

    def _update_reached(self) -> set[int] | None:
        """Return the peers that take part in this round and that control messages can reach. None: all peers."""
        if self._view_of != self.round:
            self._view_of, self._reached, self._missing, self._connected = self.round, None, None, None
        if self._reached is None and not self.is_undisturbed:
            self._reached = self.members.reachable(self._linked(), self._graph_of(self.round), self._is_active)
        return self._reached

    def _graph_of(self, round: int) -> Callable[[int], tuple[int, ...]]:
        """Return the graph over which peers forward the control messages of that round. It is a function that returns the neighbours of a
        peer."""
        ring = self._ring
        return self._schedule.control_graph(round).neighbors if ring is None else lambda slot: ring.get(slot, ())

    @property
    def is_undisturbed(self) -> bool:
        """Whether all peers have trained from the beginning, and none has been lost, has left or is suspected. This is so in most
        simulations, and saves them much work."""
        members = self.members
        return members.all_train and len(members.held) == 1 and not members.own.broken_links and not self.suspects

    def _is_active(self, peer: int) -> bool:
        return self.members.takes_part(peer, self.round) and peer not in self.suspects

    def _view_changed(self) -> None:
        """Delete the results that were computed from the records, the connections or the suspects, because one of these has changed.

        If the round does not wait for some peers any more because of the change, store them in `_last_awaited`. They were the last ones for
        which it waited.
        """
        before, self._reached, self._missing, self._connected = self._missing, None, None, None
        if self.members.own.state < State.TRAINING:
            self._look_for_beginning()
        if before and self.is_open and self._view_of == self.round and (removed := before - self._update_missing()):
            self._last_awaited = tuple(sorted(removed))

    # this peer's own record

    def announce(self, state: State, now: float, **changes: Any) -> None:
        """Publish a new state of this peer in its record, for instance that it trains. If the peer leaves the run, the current round is the
        first one in which it does not take part.

        changes: new values for other fields of the record.
        """
        self._publish(self.members.own._replace(state=state, **changes), now)
        self._update_links(now)

    def publish_digest(self, digest: Digest, now: float) -> None:
        """Publish new statistics of this peer, and its current round."""
        self._publish(self.members.own._replace(digest=digest), now)

    def propose(self, proposal: Proposal, now: float) -> None:
        """Publish which peers should take part in the next sum over all peers, according to this peer (views.py)."""
        self._without_link.update(self._schedule.links(self.round, self.peer))
        self._publish(self.members.own._replace(proposal=proposal), now)
        self._update_links(now)

    def follow_ring(self, members: Sequence[int]) -> None:
        """From now on, send CLOSED messages (a peer has closed a round) along the ring of these peers, and wait only for these peers.

        The method is for algorithms that sum along a ring. They call it when the set of peers in the ring has changed.
        """
        pairs = [{members[i - 1], members[(i + 1) % len(members)]} for i in range(len(members))]
        self._ring = {slot: tuple(sorted(pair - {slot})) for slot, pair in zip(members, pairs, strict=True)}
        self._view_changed()
        for peer in self._neighbors(self.round):
            self._send_newest(peer)

    def claim_slot(self, now: float) -> None:
        """Take over the slot (the number of this peer) from another process. Call this only after that process, which wrote the record
        `members.rival`, has ended."""
        if (change := self.members.outrank_rival(now)) is not None:
            self._send_changes([change], now)

    def _publish(self, member: Member, now: float) -> None:
        change = self.members.publish(member._replace(round=self.round), now)
        if change.is_urgent:
            self._send_changes([change], now)

    def _update_links(self, now: float) -> None:
        """Publish the neighbours to which this peer has no connection, if they have changed."""
        members = self.members
        self._without_link.difference_update(self._linked())
        broken = [j for j in self._without_link if members.runs(j)]
        links = tuple(sorted(broken)[:MAX_BROKEN_LINKS])
        if links != members.own.broken_links:
            self._publish(members.own._replace(broken_links=links), now)
            self._view_changed()

    def send_unsent(self, now: float) -> None:
        """Send the records that wait for the next periodic message to all neighbours."""
        for peer in self._schedule.links(self.round, self.peer):
            members = self.members.unsent(peer, now)
            if members and self._sender.send_members(peer, members, at_once=False):
                self.members.sent(peer, members)

    def _send_changes(self, changes: Sequence[NewRecord], now: float) -> None:
        slots = {change.after.slot for change in changes}
        for peer in self._links:
            members = self.members.unsent(peer, now, slots)
            if members and self._sender.send_members(peer, members, at_once=True):
                self.members.sent(peer, members)

    # the beginning of training

    def ready(self) -> list[int]:
        """Return the peers that can train together with this one. They are ready or train already, and began with the same state as this
        peer.

        This peer is in the list if it is ready itself.
        """
        return [
            slot
            for slot, (member, _) in sorted(self.members.held.items())
            if member.state in (State.READY, State.TRAINING)
            and member.start_clock == self.members.own.start_clock
            and (slot == self.peer or self.is_alive(slot))
        ]

    def sources(self) -> list[int]:
        """Return the connected peers that train. If this peer has missed the beginning, it can copy the state of any of them."""
        return [j for j in sorted(self._linked()) if (m := self.members.get(j)) is None or m.state is State.TRAINING]

    def _look_for_beginning(self) -> None:
        """Update `has_begun` (whether another peer trains) and `is_late` (whether the others began without this peer).

        This peer is not late if it was ready with the same start state when the others began to train.
        """
        training = [
            m for slot, (m, _) in self.members.held.items() if m.state is State.TRAINING and self.is_alive(slot)
        ]
        if training and not self.has_begun:
            furthest = max(member.round for member in training)
            was_ready = self.members.own.state is State.READY
            is_alike = all(member.start_clock == self.members.own.start_clock for member in training)
            self.is_late = not (was_ready and is_alike) or furthest >= self.round + LEFT_BEHIND
        self.has_begun = bool(training)
        self.is_late &= self.has_begun

    # how this peer sees the others

    def status(self, peer: int) -> Status:
        member = self.members.get(peer)
        if member is None and not self.members.all_train:
            return Status.ABSENT
        if member is not None and member.has_left:
            return Status.LEFT
        if peer == self.peer:
            return Status.ALIVE
        return Status.SUSPECT if peer in self.suspects or self._is_lost(peer) else Status.ALIVE

    def empty_slots(self, now: float) -> list[int]:
        """Return the slots (the numbers of peers) that a new machine can take. Slots that no process has used yet come first.

        A lost peer keeps its slot for SLOT_KEPT_SECONDS, because its machine may only be suspended, or its process may start again.
        """
        held = self.members.held
        lost = [slot for slot in range(self.members.num_slots) if slot != self.peer and self._is_lost(slot)]
        return [slot for slot in lost if slot not in held] + [
            slot
            for slot in lost
            if slot in held and (self.members.has_left(slot) or now >= held[slot].published_at + SLOT_KEPT_SECONDS)
        ]

    def is_alive(self, peer: int) -> bool:
        return self.status(peer) is Status.ALIVE

    def _is_lost(self, peer: int) -> bool:
        return peer not in self.connected()

    def connected(self) -> set[int]:
        """Return the peers to which a path of working connections leads. The path may use all connections, not only those of this round,
        because peers forward records over all of them."""
        if self._connected is None or self._view_of != self.round:
            self._update_reached()
            links, round = self._schedule.links, self.round
            self._connected = self.members.reachable(self._linked(), lambda slot: links(round, slot), self.members.runs)
        return self._connected

    def takes_part(self, peer: int, round: int) -> tuple[bool, str]:
        """Return (whether this peer exchanges vectors with that peer in that round, the reason if not).

        If there is no connection to that peer, the result is still True. The exchange then reports the missing connection.
        """
        if not self.members.takes_part(peer, round) or (peer in self._links and not self.is_linked(peer)):
            return False, "left" if self.members.has_left(peer) else "absent"
        return (False, "suspect") if peer in self.suspects else (True, "")

    @property
    def links(self) -> Mapping[int, int]:
        """The connected peers, each with the id of the process at the other end."""
        return self._links

    def is_linked(self, peer: int) -> bool:
        """Return whether there is a connection to that peer, and the process at its other end is the one that wrote the peer's record.

        After a restart of the peer, the connection can lead to a new process that has not published a record yet.
        """
        member = self.members.get(peer)
        return peer in self._links and (
            self.members.all_train if member is None else member.process == self._links[peer]
        )

    def _linked(self) -> set[int]:
        return {peer for peer in self._links if self.is_linked(peer)}

    # events

    def link_up(self, peer: int, process: int, now: float) -> bool:
        """Handle a new connection to a peer, and send it all records. Return whether an earlier connection to this peer had been lost.

        process: the id of the process at the other end.
        """
        was_broken = peer in self._without_link
        self._links[peer] = process
        self.new_links.add(peer)
        self.suspects.mark_alive(peer)
        if self.members.own.round != self.round:
            self._publish(self.members.own, now)
        self.members.link_up(peer)
        while members := self.members.unsent(peer, now):
            if not self._sender.send_members(peer, members, at_once=True):
                break
            self.members.sent(peer, members)
        self._send_newest(peer)
        self._links_changed(now)
        return was_broken

    def link_down(self, peer: int, now: float) -> bool:
        """Handle the end of a connection. Return whether this is a new loss of the peer. It is not if the peer had left the run, or if this
        peer already did not wait for it any more."""
        self._links.pop(peer, None)
        self.requests.pop(peer, None)  # the vector can't arrive any more
        self.members.link_down(peer)
        self._without_link.add(peer)
        self._links_changed(now)
        return not self.members.has_left(peer) and peer not in self.suspects

    def _links_changed(self, now: float) -> None:
        self._view_changed()
        self._update_links(now)

    def mark_timed_out(self, peer: int) -> bool:
        """Record that a peer sent nothing before a deadline, so that this peer does not wait for it any more. Return whether this is
        new."""
        if self.members.has_left(peer):
            return False
        is_new = self.suspects.mark_timed_out(peer, self.closed.newest().get(peer, -1) + 1)
        if is_new:
            self._view_changed()
        return is_new

    def receive_closed(self, sender: int, closed: Closed, now: float) -> str:
        """Handle a neighbour's message that a peer has closed a round. The message can be about the neighbour itself or about another peer.

        Return its classification (`ClosedRounds.record`), or "own" if the message is about this peer.
        """
        self._message_arrived(sender)
        if closed.peer == self.peer:
            return "own"
        if closed.peer == sender and closed.round + STALE_ROUNDS < self.round:
            self._send_newest(sender)
        return self._record_closed(closed, sender, now)

    def receive_members(self, sender: int, members: Sequence[Member], now: float) -> list[NewRecord]:
        """Handle valid records of peers that a neighbour has sent. Return the changes: the records that were new to this peer."""
        if self._has_rounds:
            self._message_arrived(sender)
        changes = self.members.merge(sender, members, now)
        urgent = [change for change in changes if change.is_urgent]
        for before, after in urgent:
            if before is not None and before.process != after.process:
                self.closed.forget(after.slot)
                self.suspects.mark_alive(after.slot)
        if urgent:
            self._view_changed()
            self._update_links(now)
            self._send_changes(urgent, now)
        for before, after in changes:
            if after.state is not State.TRAINING or not self._has_rounds:
                continue
            self._record_closed(Closed(after.slot, after.round - 1), sender, now, is_message=False)
            if after.slot == sender and after.round and (before is None or before.state is not State.TRAINING):
                self._send_newest(sender)  # it has just copied a state, and ignored messages about later rounds before
        return changes

    def receive_payload(self, sender: int, round: int, now: float) -> str | None:
        """Handle the beginning of a vector from a neighbour. It proves that the neighbour has closed a round. This is the round of the
        vector or the one before, which depends on the algorithm.

        Return the same classification as `receive_closed`. None: the vector proves nothing about the current round or a later one.
        """
        self._message_arrived(sender)
        if not self._has_rounds:
            self.requests[sender] = round
            return None
        implied = round if self._payload_means_closed else round - 1
        return None if implied < self.round else self._record_closed(Closed(sender, implied), sender, now)

    def _message_arrived(self, peer: int) -> None:
        if self.suspects and self.suspects.mark_alive(peer):
            self._view_changed()

    # `Closed` messages

    def _record_closed(self, closed: Closed, sender: int, now: float, *, is_message: bool = True) -> str:
        peer, round = closed
        is_new, why = self.closed.record(peer, round, self.round)
        if not is_new:
            return why
        if self._missing and self.closed.has_closed(peer, self.round):
            self._missing.discard(peer)
        if why == "new":
            self._last_awaited = (peer,)
            if is_message and round == self.round and self.is_open:
                self._closing.observe(now - self.opened_at)
        if self.suspects and self.suspects.closed(peer, round):
            self._view_changed()
        if is_message and why != "future" and self._is_forwarded(round):
            self._forward(closed, sender)
        return why

    def _is_forwarded(self, round: int) -> bool:
        """Return whether to forward a new message that a peer has closed that round. Some closing policies need only the first message of
        each round."""
        if self._closing.needs_every_message:
            return True
        is_first = round > self._newest_forwarded
        self._newest_forwarded = max(self._newest_forwarded, round)
        return is_first

    def _forward(self, closed: Closed, sender: int) -> None:
        """Send a CLOSED message to all neighbours, except the one from which it came and the peer that it is about.

        The neighbours are those in the graph of the message's round. All peers use this graph for the message. Otherwise it might not reach
        all of them while the graph changes.
        """
        for j in self._neighbors(closed.round):
            if j not in (sender, closed.peer):
                self._sender.send_closed(j, closed)

    def _send_newest(self, peer: int) -> None:
        if self._own_closed >= 0:
            self._sender.send_closed(peer, Closed(self.peer, self._own_closed))
        for origin, round in self.closed.newest().items():
            if origin != peer:
                self._sender.send_closed(peer, Closed(origin, round))

    def _neighbors(self, round: int) -> tuple[int, ...]:
        return self._graph_of(round)(self.peer)
