"""The control protocol of one peer. It decides for which peers this one waits, and when its round ends.

The daemon and the simulator pass in each event with the time, and a `Sender` for three kinds of control messages:

- Records (members/records.py). From the records and its own links, a peer computes which peers participate in a round, and which it can
  reach.
- CLOSED messages. Peers forward the first one of each round, and those others that the closing policy needs. A large
  cluster merges them (round_closing/held_messages.py).
- Tallies of samples (sample_clock.py).
"""

import enum
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, InitVar, dataclass, field
from typing import Any, Final, Literal, Protocol

from grapevine.gossip.core.catching_up import CatchingUp
from grapevine.gossip.core.healer import Healer
from grapevine.gossip.core.progress import Progress
from grapevine.gossip.round_closing.allowance import Allowance
from grapevine.gossip.round_closing.held_messages import MAX_HOLD_SECONDS, HeldMessages, sides_of_tree
from grapevine.gossip.round_closing.policies import LEFT_BEHIND, ClosedRounds, CloseReason, ClosingPolicy
from grapevine.members.anomaly import Anomaly, Screened
from grapevine.members.deadlines import Suspects
from grapevine.members.digest import Digest
from grapevine.members.dissemination import MAX_SMALL_IF_FLOODED, Dissemination, RecordSender, WakeAt
from grapevine.members.loop_progress import LoopProgress
from grapevine.members.records import (
    MAX_BROKEN_LINKS,
    SLOT_KEPT_SECONDS,
    Closed,
    Member,
    Members,
    NewRecord,
    Proposal,
    State,
    Tally,
)
from grapevine_topology import RandomGraphSchedule, Schedule
from grapevine_topology.healing import HealingSchedule

#: If `receive_closed` returns one of these values, the round may end now, so the caller must call `decide`.
MAY_END_ROUND: Final = ("new", "future")
#: A neighbour that is more than this many rounds behind has missed CLOSED messages. This peer then sends it the newest ones again.
STALE_ROUNDS: Final = 2
#: This many CLOSED messages fit into one control message.
MAX_CLOSED_IN_MESSAGE: Final = 2048


class Sender(RecordSender, Protocol):
    """Sends control messages to the connected peers. All methods return False if there is no connection or if its queue is full."""

    def send_closed(self, peer: int, *closed: Closed) -> bool: ...

    def send_tally(self, peer: int, tally: Tally) -> bool: ...


class Status(enum.StrEnum):
    """The status of a peer, as another one sees it. SUSPECT includes lost peers. ABSENT: no process has had this slot yet."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    LEFT = "left"
    ABSENT = "absent"


@dataclass(slots=True, eq=False)
class Coordination:
    """The control protocol of one peer. It is also the `RoundView` that the closing policy reads.

    Attributes:
        payload_means_closed: Whether a vector of round k proves that its sender has closed round k, and not only the round before.
        idle: The peers that compute no gradients. No peer waits for them.
        process: The id of this peer's process.
        all_train: Whether peers without a record count as training, which simulations assume.
        wake_at, needs_all_heartbeats: See `Dissemination`.
        call_later: Calls a function after some seconds. Without it, as in simulations, no CLOSED message is held back.
        healer: Keeps the graph in line with the live members. None if the graph is fixed.
        catching_up: Gets the rounds of the other peers, and decides whether this one is behind.
        on_view_change: Called after a change of the records or links. The driver must then call `heal` soon.
        on_tally: The driver calls it with each received tally, and the neighbour that sent it.
        num_changes: Counts the changes of members and links after which a peer may lack a tally.
        closed_by: The peer that closed the last round first, according to the messages that have arrived.
        waited_for: The peers for which this peer waited last in the last round, after it had finished its own batch.
        has_begun: Whether another peer is training. Valid only until this peer starts training.
        is_late: Whether the others began without this peer. Valid only until this peer starts training.
    """

    peer: int
    schedule: Schedule
    closing: ClosingPolicy
    sender: Sender
    _: KW_ONLY
    payload_means_closed: bool
    round_timeout: float
    idle: Collection[int] = ()
    process: InitVar[int] = 0
    all_train: InitVar[bool] = False
    wake_at: InitVar[WakeAt | None] = None
    needs_all_heartbeats: InitVar[bool] = True
    call_later: Callable[[float, Callable[[], None]], object] | None = None

    allowance: Allowance = field(init=False)
    progress: Progress = field(init=False)
    members: Members = field(init=False)
    dissemination: Dissemination = field(init=False)
    closed: ClosedRounds = field(init=False)
    healer: Healer | None = None
    catching_up: CatchingUp | None = None
    on_view_change: Callable[[], None] = lambda: None
    on_tally: Callable[[int, Tally], None] = lambda sender, tally: None
    num_changes: int = 0
    suspects: Suspects = field(default_factory=Suspects)
    links: dict[int, int] = field(default_factory=dict)  # peer -> the process at the other end
    new_links: set[int] = field(default_factory=set)  # those on which no exchange has started yet
    requests: dict[int, int] = field(default_factory=dict)  # without common rounds: peer -> round of an arriving vector
    round: int = 0
    opened_at: float = 0.0
    own_done: bool = False
    is_open: bool = False
    closed_by: int = field(init=False)
    waited_for: tuple[int, ...] = ()
    has_begun: bool = False
    is_late: bool = False

    _has_rounds: bool = field(init=False)
    _held: HeldMessages = field(init=False)
    _without_link: set[int] = field(default_factory=set)  # peers to which there should be a link
    _own_closed: int = -1
    _reachable_at: dict[int, float] = field(default_factory=dict)
    _answered: dict[int, tuple[int, int]] = field(default_factory=dict)
    _newest_forwarded: int = -1
    _sent_closed: bool = False  # in the current round
    _was_first: bool = False
    _last_awaited: tuple[int, ...] = field(init=False)
    _graph: object = None  # the control graph of the current round
    _ring: Mapping[int, tuple[int, ...]] | None = None  # the neighbours of each member of the current view
    # A cache for the round `_view_of`, computed from the records, the links and the suspects.
    _view_of: int = -1
    _reached: set[int] | None = None  # the peers that participate and are reachable
    _missing: set[int] | None = None  # the reachable peers that the round waits for
    _sides: dict[int, set[int]] | None = None  # see `sides_of_tree`
    _connected: set[int] | None = None  # the members that are not lost
    _connected_in: int = -1  # the round whose links gave `_connected`

    def __post_init__(self, process: int, all_train: bool, wake_at: WakeAt | None, needs_all_heartbeats: bool) -> None:
        schedule = self.schedule
        self.members = Members(self.peer, schedule.num_peers, process=process, all_train=all_train)
        if isinstance(schedule, HealingSchedule):
            self.healer = Healer(schedule, self.members)
            if not schedule.redraws:
                self.members.neighbors = lambda slot: schedule.original_links(0, slot)
        elif not isinstance(schedule, RandomGraphSchedule):
            self.members.neighbors = lambda slot: schedule.links(0, slot)
        self.closed = ClosedRounds(window=16 + schedule.num_peers)
        self.closed_by, self._last_awaited = self.peer, (self.peer,)
        self.dissemination = Dissemination(self.members, self.links, self.sender, wake_at, needs_all_heartbeats)
        self.allowance = Allowance(self.round_timeout / 2)
        self.progress = Progress(self.round_timeout, self._report_progress)
        self._has_rounds = self.closing.closed_sent_at != "never"
        self._held = HeldMessages(self.sender.send_closed, self._wake_for_held)

    # the round

    def open(self, now: float) -> None:
        """Begin the current round. Call this when the computation of the first gradient starts."""
        self.opened_at, self.is_open, self._sent_closed, self._was_first = now, True, False, False
        self.progress.open(now)
        graph = self.schedule.control_graph(self.round)
        if graph is not self._graph:
            self._graph = graph
            self._without_link.update(graph.neighbors(self.peer))
            self._update_links(now)
        # After copying a state, this peer can jump to a round whose messages came too early. Nobody sends them again.
        for origin in self.closed.take_early(self.round):
            self._record_closed(Closed(origin, self.round), self.peer, now)

    def decide(self, own_done: bool | None, now: float) -> tuple[CloseReason | None, float]:
        """Return (the reason to end the round now or None, when to call this again at the latest). Send CLOSED if it is due.

        Also call this after each change, and when this peer has finished its batch.

        Args:
            own_done: None for a peer that computes no gradients. Its batch counts as finished when all other peers have closed the round.
        """
        progress, is_computing = self.progress, own_done is False
        progress.check_batch(now, is_done=not is_computing)
        check_at = progress.check_at if is_computing else math.inf
        if own_done is None:
            own_done = not self.waits()
        if not self._has_rounds and self.suspects:
            self.suspects.retry(self.links, now)
        self.own_done = own_done
        has_waited = self._sent_closed
        if own_done and not has_waited and self.closing.closed_sent_at == "batch":
            self._send_own_closed(now)
        self._send_due_closed(0)
        reason = self.closing.decide(self, now)
        is_cut = reason in (CloseReason.PEER_CLOSED, CloseReason.QUORUM) and self.closing.grants_allowance
        # A peer that is far behind has to skip rounds, even if its suspension has counted as a wait.
        if is_cut and not self.members.own.is_behind:
            until = self.allowance.extend(self.round, self.opened_at, now)
            if now < until:
                wake_at = self.closing.wake_at(self)
                return None, min(wake_at if wake_at is not None and now < wake_at < until else until, check_at)
        last_awaited = self._last_awaited
        if reason is None:
            since = max(self.opened_at, progress.own_at) if is_computing else progress.waiting_since(self.opened_at)
            give_up_at = since + self.round_timeout
            if now < give_up_at:
                wake_at = self.closing.wake_at(self)
                return None, min(give_up_at, check_at, math.inf if wake_at is None else wake_at)
            reason = CloseReason.TIMEOUT
            last_awaited = tuple(sorted(self.silent())) if self._has_rounds else ()
            for silent in last_awaited:
                self.mark_timed_out(silent)
        else:
            self.allowance.observe_round(now - self.opened_at)
        if not self._sent_closed and reason is not CloseReason.PEER_CLOSED and self._has_rounds:
            self._send_own_closed(now)
        self._held.send_all()
        self.is_open = False
        first = self.closed.first(self.round)
        self.closed_by = self.peer if first is None or self._was_first else first
        self.waited_for = last_awaited if has_waited else ()
        return reason, now

    def _send_own_closed(self, now: float) -> None:
        self._sent_closed = True
        self._was_first = self.ahead < 0
        self.closing.observe(now - self.opened_at)
        if self.round > self._own_closed:
            self._own_closed = self.round
            is_timed = self.own_done and self.closing.grants_allowance
            closed = Closed(self.peer, self.round, now - self.opened_at if is_timed else 0.0)
            self.allowance.observe_batch(self.round, closed.seconds)
            if self._is_forwarded(closed) or self.closing.needs_neighbors:
                self._forward(closed, self.peer)
                self._held.send_all()

    # the RoundView

    @property
    def ahead(self) -> int:
        return self.closed.furthest - self.round

    def neighbors_ahead(self) -> int:
        newest = self.closed.newest
        return max((newest.get(j, -1) for j in self._neighbors(self.round)), default=-1) - self.round

    def waits(self) -> bool:
        return bool(self._update_missing())

    def closed_neighbors(self) -> tuple[int, int]:
        reached = self._update_reached()
        living = [j for j in self._neighbors(self.round) if reached is None or j in reached]
        return sum(self.closed.has_closed(j, self.round) for j in living), len(living)

    def silent(self) -> set[int]:
        """Return the peers for which this round waits: they compute and are reachable, but are not known to have closed it."""
        return set(self._update_missing())

    def _update_missing(self) -> set[int]:
        reached = self._update_reached()
        if self._missing is None:
            expected = reached if reached is not None else set(range(self.members.num_slots)) - {self.peer}
            self._missing = expected.difference(self.closed.closed(self.round), self.idle)
            self._sides = None
        return self._missing

    def _update_reached(self) -> set[int] | None:
        """Return the peers that participate in this round and that control messages can reach. None: all peers."""
        if self._view_of != self.round:
            self._view_of, self._reached, self._missing = self.round, None, None
        if self._reached is None and not self.is_undisturbed:
            self._reached = self.members.reachable(self._linked(), self._graph_of(self.round), self._is_active)
        return self._reached

    def _graph_of(self, round: int) -> Callable[[int], tuple[int, ...]]:
        """Return the graph over which peers forward the control messages of that round, as a function from a peer to its neighbours."""
        ring = self._ring
        return self.schedule.control_graph(round).neighbors if ring is None else lambda slot: ring.get(slot, ())

    @property
    def is_undisturbed(self) -> bool:
        """Whether all peers have trained from the beginning, and none is lost or suspected. This saves simulations much work."""
        members = self.members
        return members.all_train and len(members.held) == 1 and not members.own.broken_links and not self.suspects

    def _is_active(self, peer: int) -> bool:
        is_in_graph = self.healer is None or peer in self.healer.schedule.members
        return is_in_graph and self.members.takes_part(peer, self.round) and peer not in self.suspects

    def heal(self, now: float) -> bool:
        """Update the graph from the records, and return whether it has changed. Call this again at `healer.due_at`."""
        assert self.healer is not None
        rounds = range(max(self.round - 1, 0), self.round + 2)  # those whose CLOSED messages can be on their way
        before = {(round, j) for round in rounds for j in self._neighbors(round) if self._is_active(j)}
        has_changed = self.healer.update(self.connected(), self.round, now, has_rounds=self._has_rounds)
        self.healer.plan_detours(self.connected(), self._linked(), now)
        self._without_link |= self.healer.lost_neighbors(self.round)
        self._update_links(now)
        if has_changed:
            self.num_changes += 1
            self._view_changed()
            new = {j for round in rounds for j in self._neighbors(round) if (round, j) not in before}
            for peer in sorted(new & self.links.keys()):
                self._send_newest(peer)
        return has_changed

    def _view_changed(self) -> None:
        """Clear the cache after a change of the records, links or suspects. Note the peers for which the round no longer waits."""
        before, self._reached, self._missing, self._connected = self._missing, None, None, None
        self.on_view_change()
        if self.members.own.state < State.TRAINING:
            self._look_for_beginning()
        if before and self.is_open and self._view_of == self.round and (removed := before - self._update_missing()):
            self._last_awaited = tuple(sorted(removed))

    # this peer's own record

    def announce(self, state: State, now: float, **changes: Any) -> None:
        """Publish a new state, and other changed fields of the record. A peer that leaves does not participate in the current round."""
        self._publish(self.members.own._replace(state=state, **changes), now)
        self.on_view_change()
        self._update_links(now)

    def publish_digest(self, digest: Digest, now: float) -> None:
        """Publish a heartbeat. If those of distant peers do not arrive, a path of working links shows instead that they are alive."""
        self._publish(self.members.own._replace(digest=digest), now)
        self._update_links(now, may_wait=False)
        if self.dissemination.is_on_demand:
            distant = self.connected() - self.links.keys()
            self._reachable_at.update(dict.fromkeys(distant, now))
            if not self.closing.needs_every_message:
                for peer in distant.intersection(self.suspects):
                    self._message_arrived(peer)

    def request_statistics(self, now: float) -> None:
        """Ask all peers to send their heartbeats to this peer for a while (members/watchers.py)."""
        self._publish(self.members.own._replace(watch=self.members.own.watch + 1), now)

    def _last_seen(self, peer: int) -> float:
        published_at = self.members.held[peer].published_at
        return max(published_at, self._reachable_at.get(peer, published_at))

    def _report_progress(self, now: float) -> None:
        self._publish(self.members.own._replace(progress=self.members.own.progress + 1), now)

    def publish_loop(self, loop: LoopProgress, now: float, *, is_urgent: bool = False) -> None:
        own = self.members.own
        self._publish(own._replace(loop=loop, revision=own.revision + is_urgent), now)

    def publish_anomaly(self, anomaly: Anomaly | None, now: float) -> None:
        """Publish the verdict on this peer, if it has changed."""
        if anomaly != self.members.own.anomaly:
            self._publish(self.members.own._replace(anomaly=anomaly), now)

    def publish_screened(self, screened: Screened, now: float) -> None:
        """Publish how much of this peer's updates was withheld, if that has changed."""
        if screened != self.members.own.screened:
            self._publish(self.members.own._replace(screened=screened), now)

    def publish_giving(self, now: float) -> None:
        """Publish that this peer has fallen behind or has caught up, if that is new."""
        if self.catching_up is not None and self.catching_up.gives_from != self.members.own.gives_from:
            self._publish(self.members.own._replace(gives_from=self.catching_up.gives_from), now)

    def _see_round(self, peer: int, round: int, now: float) -> None:
        if self.catching_up is not None:
            self.catching_up.see(peer, round)
            self.publish_giving(now)

    def publish_sizes(self, sizes: tuple[float, ...], now: float, *, is_urgent: bool) -> None:
        own = self.members.own
        self._publish(own._replace(update_sizes=sizes, revision=own.revision + is_urgent), now)

    def expect_links(self, peers: Collection[int], now: float) -> bool:
        """Publish the missing links of the original schedule, and to these peers, as broken. Return whether that is a change."""
        links = self.schedule.links if self.healer is None else self.healer.schedule.original_links
        before = self.members.own.broken_links
        self._without_link.update(peers, links(self.round, self.peer))
        self._update_links(now)
        return self.members.own.broken_links != before

    def propose(self, proposal: Proposal, now: float) -> None:
        self._publish(self.members.own._replace(proposal=proposal), now)

    def follow_ring(self, members: Sequence[int]) -> None:
        """From now on, send CLOSED messages along the ring of these peers, and wait only for them."""
        pairs = [{members[i - 1], members[(i + 1) % len(members)]} for i in range(len(members))]
        self._ring = {slot: tuple(sorted(pair - {slot})) for slot, pair in zip(members, pairs, strict=True)}
        self._view_changed()
        for peer in self._neighbors(self.round):
            self._send_newest(peer)

    def claim_slot(self, now: float) -> None:
        """Take over the slot from the process of `members.rival`. Call this only after that process has ended."""
        if (change := self.members.outrank_rival(now)) is not None:
            self.dissemination.send_changes([change], now)

    def _publish(self, member: Member, now: float) -> None:
        change = self.members.publish(member._replace(round=self.round), now)
        if change.is_urgent:
            self._held.send_all()
            self.dissemination.send_changes([change], now)

    def _update_links(self, now: float, *, may_wait: bool = True) -> None:
        """Publish the neighbours to which this peer has no connection, and its links outside the original graph, if they have changed."""
        members = self.members
        self._without_link.difference_update(self._linked())
        broken = [j for j in self._without_link if members.runs(j)]
        links = tuple(sorted(broken)[:MAX_BROKEN_LINKS])
        extra = () if self.healer is None else self.healer.set_links(self._linked())
        if (links, extra) == (members.own.broken_links, members.own.extra_links):
            return
        if may_wait and set(links).issubset(members.own.broken_links) and self.dissemination.delays_link_change(now):
            return
        self._publish(members.own._replace(broken_links=links, extra_links=extra), now)
        self._view_changed()

    # the beginning of training

    def ready(self) -> list[int]:
        """Return the peers that are ready or train, and began with the same state as this one. This peer can be one of them."""
        return [
            slot
            for slot, (member, _) in sorted(self.members.held.items())
            if member.state in (State.READY, State.TRAINING)
            and self._begins_alike(member)
            and (slot == self.peer or self.is_alive(slot))
        ]

    def departure(self, peers: Collection[int]) -> Literal["", "ended", "lost"]:
        """Return why some of these peers no longer train. Empty if their records show no reason."""
        silent = [slot for slot in peers if slot != self.peer and not self.members.has_left(slot)]
        if not all(map(self.is_alive, silent)):
            return "lost"
        return "ended" if any(map(self.members.has_left, peers)) else ""

    def _begins_alike(self, member: Member) -> bool:
        own = self.members.own
        return member.start_clock == own.start_clock and member.loop.frozen == own.loop.frozen

    def is_any_copying(self) -> bool:
        """Return whether a reachable peer is making progress with a long copy of a state."""
        return any(each.member.is_copying and slot in self.connected() for slot, each in self.members.held.items())

    def sources(self) -> list[int]:
        """Return the connected peers that train. If this peer has missed the beginning, it can copy the state of any of them."""
        linked, members = sorted(self._linked()), self.members
        found = members.prefer_healthy(
            [j for j in linked if (m := members.get(j)) is None or m.state is State.TRAINING]
        )
        return [j for j in found if (m := members.get(j)) is None or not m.is_behind] or found

    def _look_for_beginning(self) -> None:
        """Update `has_begun` and `is_late`. This peer is not late if it was ready with the same state when the others began."""
        training = [
            m for slot, (m, _) in self.members.held.items() if m.state is State.TRAINING and self.is_alive(slot)
        ]
        if training and not self.has_begun:
            furthest = max(member.round for member in training)
            was_ready = self.members.own.state is State.READY
            is_alike = all(map(self._begins_alike, training))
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
        """Return the slots that a new peer can take, the unused ones first.

        A lost peer keeps its slot for SLOT_KEPT_SECONDS, because its host may only be suspended, or its process may start again.
        """
        held = self.members.held
        lost = [slot for slot in range(self.members.num_slots) if slot != self.peer and self._is_lost(slot)]
        return [slot for slot in lost if slot not in held] + [
            slot
            for slot in lost
            if slot in held and (self.members.has_left(slot) or now >= self._last_seen(slot) + SLOT_KEPT_SECONDS)
        ]

    def is_alive(self, peer: int) -> bool:
        return self.status(peer) is Status.ALIVE

    def _is_lost(self, peer: int) -> bool:
        return peer not in self.connected()

    def connected(self) -> set[int]:
        """Return the peers to which a path of working links leads. It may use the links of all rounds, as records do."""
        round = self.round if self.healer is None or self.healer.schedule.redraws else 0
        if self._connected is None or self._connected_in != round:
            links, self._connected_in = self.schedule.links if self.healer is None else self.healer.links_of, round
            self._connected = self.members.reachable(self._linked(), lambda slot: links(round, slot), self.members.runs)
        return self._connected

    def takes_part(self, peer: int, round: int) -> tuple[bool, str]:
        """Return (whether to exchange vectors with that peer in that round, the reason if not). The exchange reports a missing link."""
        if not self.members.takes_part(peer, round) or (peer in self.links and not self.is_linked(peer)):
            return False, "left" if self.members.has_left(peer) else "absent"
        return (False, "suspect") if peer in self.suspects else (True, "")

    def is_linked(self, peer: int) -> bool:
        """Return whether there is a link to the process that wrote the record of that peer. After a restart, these can differ."""
        member = self.members.get(peer)
        return peer in self.links and (self.members.all_train if member is None else member.process == self.links[peer])

    def _linked(self) -> set[int]:
        return {peer for peer in self.links if self.is_linked(peer)}

    # events

    def link_up(self, peer: int, process: int, now: float) -> bool:
        """Handle a new link to a process of a peer, and send it the records that it may lack. Return whether a link had been lost."""
        was_broken = peer in self._without_link
        self.num_changes += was_broken
        self.links[peer] = process
        self.new_links.add(peer)
        self.suspects.mark_alive(peer)
        if self.members.own.round != self.round:
            self._publish(self.members.own, now)
        self.dissemination.link_up(peer, now)
        self._send_newest(peer)
        self._view_changed()
        self._update_links(now)
        return was_broken

    def link_down(self, peer: int, now: float, *, is_released: bool = False) -> bool:
        """Handle the end of a link. Return whether this is a new loss: the peer has not left, and is no suspect.

        Args:
            is_released: Whether the link was closed because it is not needed. It then does not count as broken.
        """
        self.links.pop(peer, None)
        self.requests.pop(peer, None)  # the vector can't arrive any more
        self.members.link_down(peer)
        if not is_released or peer in self._neighbors(self.round):
            self._without_link.add(peer)
        self._view_changed()
        self._update_links(now)
        return not self.members.has_left(peer) and peer not in self.suspects

    def mark_timed_out(self, peer: int) -> bool:
        """Make a peer a suspect, because it sent nothing before a deadline. Return whether this is new."""
        if self.members.has_left(peer):
            return False
        is_new = self.suspects.mark_timed_out(peer, self.closed.newest.get(peer, -1) + 1)
        if is_new:
            self._view_changed()
        return is_new

    def receive_closed(self, sender: int, closed: Closed, now: float) -> str:
        """Handle a CLOSED message from a neighbour. Return its kind (`ClosedRounds.record`), or "own" if it is about this peer."""
        self._message_arrived(sender)
        self._held.discard(sender, closed)
        others = (Closed(peer, closed.round) for peer in closed.others if peer != self.peer)
        kinds = [self._record_closed(each, sender, now) for each in others]
        kinds.append(
            "own" if closed.peer == self.peer else self._receive_one_closed(sender, closed._replace(others=()), now)
        )
        self._send_due_closed(kinds.count("new") if closed.round == self.round else 0)
        return next((kind for kind in kinds if kind in MAY_END_ROUND), kinds[-1])

    def _receive_one_closed(self, sender: int, closed: Closed, now: float) -> str:
        # The answer to an old message can be as old. So a repeated one gets none, or two peers would answer each other forever.
        is_old, rounds = closed.peer == sender and closed.round + STALE_ROUNDS < self.round, (closed.round, self.round)
        if is_old and self._answered.get(sender) != rounds:
            self._answered[sender] = rounds
            self._send_newest(sender)
        return self._record_closed(closed, sender, now)

    def receive_members(self, sender: int, members: Sequence[Member], now: float) -> list[NewRecord]:
        """Handle valid records of peers that a neighbour has sent. Return the changes: the records that were new to this peer."""
        if self._has_rounds:
            self._message_arrived(sender)
        changes = self.members.merge(sender, members, now)
        urgent = [change for change in changes if change.is_urgent]
        for before, after in urgent:
            if after.progress > (0 if before is None else before.progress):
                self.progress.any_at = now
            if before is not None and before.process != after.process:
                self.closed.forget(after.slot)
                self.suspects.mark_alive(after.slot)
                if self.catching_up is not None:
                    self.catching_up.forget(after.slot)
        if urgent:
            self._held.send_all()
            self.num_changes += 1
            self._view_changed()
            self._update_links(now)
        self.dissemination.forward(sender, members, changes, now)
        for before, after in changes:
            if after.state is State.FINISHED:
                self._see_round(after.slot, after.round, now)
            if after.state is not State.TRAINING or not self._has_rounds:
                continue
            self._record_closed(Closed(after.slot, after.round - 1), sender, now, is_message=False)
            if after.slot == sender and after.round and (before is None or before.state is not State.TRAINING):
                self._send_newest(sender)  # it has just copied a state, and ignored messages about later rounds before
        return changes

    def receive_payload(self, sender: int, round: int, now: float) -> str | None:
        """Handle the start of an incoming vector as an implicit CLOSED message from its sender.

        Returns:
            The kind of that message (see `ClosedRounds.record`), or None if the vector proves nothing about the current or a later round.
        """
        self._message_arrived(sender)
        if not self._has_rounds:
            self.requests[sender] = round
            return None
        implied = round if self.payload_means_closed else round - 1
        if implied < self.round:
            return None
        kind = self._record_closed(Closed(sender, implied), sender, now)
        self._send_due_closed(0)
        return kind

    def _message_arrived(self, peer: int) -> None:
        if self.suspects and self.suspects.mark_alive(peer):
            self._view_changed()

    # `Closed` messages

    def _record_closed(self, closed: Closed, sender: int, now: float, *, is_message: bool = True) -> str:
        peer, round, seconds, _ = closed
        self._see_round(peer, round + 1, now)
        self.allowance.observe_batch(round, seconds)
        is_new, why = self.closed.record(peer, round, self.round)
        if not is_new:
            return why
        if self._missing and self.closed.has_closed(peer, self.round):
            self._missing.discard(peer)
        if why == "new":
            self._last_awaited = (peer,)
            if seconds or (is_message and round == self.round and self.is_open):
                self.closing.observe(seconds or now - self.opened_at)
        if self.suspects and self.suspects.closed(peer, round):
            self._view_changed()
        if is_message and why != "future" and self._is_forwarded(closed):
            self._forward(closed, sender)
        return why

    def _is_forwarded(self, closed: Closed) -> bool:
        if self.closing.needs_every_message:
            return True
        is_first = closed.round > self._newest_forwarded
        self._newest_forwarded = max(self._newest_forwarded, closed.round)
        size = self.closing.sample_size  # the sample rotates, and does not depend on the speeds of the peers
        return is_first or (closed.peer + closed.round * size) % self.members.num_slots < size

    def _forward(self, closed: Closed, sender: int) -> None:
        """Send a CLOSED message to the neighbours in the graph of its round. With another graph, it might not reach all peers."""
        links = [j for j in self._neighbors(closed.round) if j not in (sender, closed.peer)]
        if self._holds_closed:
            self._held.add(closed, links)
        else:
            for j in links:
                self.sender.send_closed(j, closed)

    @property
    def _holds_closed(self) -> bool:
        members = self.members
        is_costly = self.closing.needs_every_message and members.num_slots > MAX_SMALL_IF_FLOODED
        return is_costly and self.call_later is not None and members.own.state is State.TRAINING

    def _wake_for_held(self) -> None:
        """Even on the longest path, the delays must not add up to a timeout, which would leave out a peer that has finished."""
        assert self.call_later is not None
        self.call_later(min(MAX_HOLD_SECONDS, self.round_timeout / 2 / self.members.num_slots), self._held.wake)

    def _send_due_closed(self, num_new: int) -> None:
        if not self._held:
            return
        missing = self._update_missing()
        if self._sides is None:
            members, graph = self.members, self._graph_of(self.round)
            peers = range(members.num_slots) if self._reached is None else {self.peer, *self._reached}
            self._sides = sides_of_tree(
                self.peer, peers, lambda i: (j for j in graph(i) if not members.is_broken(i, j))
            )
        if self._own_closed < self.round and self.peer not in self.idle:
            missing = missing | {self.peer}
        self._held.send_due(self.round, missing, num_new, self._sides)

    def forward_tally(self, tally: Tally, sender: int) -> None:
        """Send a tally along the graph of its round, like a CLOSED message."""
        for j in self._neighbors(min(tally.rounds - 1, self.round + STALE_ROUNDS)):
            if j not in (sender, tally.peer):
                self.sender.send_tally(j, tally)

    def _send_newest(self, peer: int) -> None:
        """Send a neighbour the newest CLOSED messages that it needs, in one batch."""
        batch = [Closed(origin, round) for origin, round in self.closed.newest.items() if origin != peer]
        if batch and not self.closing.needs_every_message:
            batch = [max(batch, key=lambda closed: closed.round)]
        if self._own_closed >= 0:
            batch.insert(0, Closed(self.peer, self._own_closed))
        for start in range(0, len(batch), MAX_CLOSED_IN_MESSAGE):
            self.sender.send_closed(peer, *batch[start : start + MAX_CLOSED_IN_MESSAGE])

    def _neighbors(self, round: int) -> tuple[int, ...]:
        return self._graph_of(round)(self.peer)
