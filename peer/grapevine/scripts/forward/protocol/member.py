"""The protocol state machine of one peer. It answers its script's requests from the log, or forwards them to the leader.

A host's first peer is its primary, whose output the user sees. Additional peers are secondaries. A donor is a peer that sends its training
state to a peer with stale weights.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final, Literal

from grapevine.allreduce.decision import AllReducePlan
from grapevine.scripts.forward.protocol import routes
from grapevine.scripts.forward.protocol.actions import Action, DownloadState, ReplyToScript, StartAllReduce, StateSaved
from grapevine.scripts.forward.protocol.encoding import Message, decode, encode
from grapevine.scripts.forward.protocol.exchange import is_valid
from grapevine.scripts.forward.protocol.leader import Leader, LeaderOptions
from grapevine.scripts.forward.protocol.local_messages import DaemonReply, ScriptRequest
from grapevine.scripts.forward.protocol.messages import (
    START,
    BroadcastWeights,
    ComputeShards,
    FetchedEntries,
    FetchEntries,
    FingerprintReport,
    Lease,
    LeaseEnd,
    LogEntry,
    NewEntry,
    Notice,
    PeerStatus,
    Position,
    Probe,
    ProbeRequest,
    Replicate,
    Route,
    ShardingPlan,
    ShardReport,
    SharedValue,
    StateOffer,
    StateRequest,
    join,
    split,
)
from grapevine.scripts.forward.protocol.peers import PeerTable
from grapevine.scripts.forward.protocol.planning import may_change
from grapevine.scripts.forward.protocol.probing import NUM_PARTS, PROBE_BYTES
from grapevine.scripts.forward.protocol.records import parse_record
from grapevine.scripts.forward.protocol.replica import LogReplica, before
from grapevine.scripts.forward.protocol.request import OpenRequest, WaitReason
from grapevine.scripts.forward.protocol.shared_values import SharedValues
from grapevine.scripts.forward.protocol.state_transfer import StateTransfer
from grapevine.scripts.forward.protocol.statuses import StatusPublisher

#: How long a script with stale weights waits for a donor, and how long a finished script waits for the peers that need it.
DONOR_SECONDS: Final = 60.0
#: After saving its state for a peer that is low on memory, a script waits this long for a plan that gives that peer a shard.
TEAM_SECONDS: Final = 1.0
#: The others do not wait for a peer whose log lacks more than this many training passes.
MISSING_CALLS: Final = 8
DIVERGENCE_NOTICE: Final = (
    "peers {} and {} have different {}. No forward pass is sharded at the moment, so each peer trains its own model"
)


class Member:
    """Runs the protocol for one peer, without doing any I/O.

    The driver calls one method for each event. It then drains `outbox` and `actions`, and calls `trim`.

    Attributes:
        slot: This peer's id.
        outbox: The (receiver, message) pairs to send.
        actions: The work for the driver.
        status: This peer's status.
        plan: The leader's latest sharding plan.
        peers: The statuses and the liveness of the other peers.
        leader: The leader role, which any peer may have to take over.
        next_at: When `tick` must be called.
        log: This peer's copy of the log.
    """

    def __init__(
        self,
        slot: int,
        options: LeaderOptions,
        *,
        host: int,
        is_secondary: bool = False,
        replica: LogReplica | None = None,
    ) -> None:
        self.slot = slot
        self.outbox: list[tuple[int, Message]] = []
        self.actions: list[Action] = []
        self.status = PeerStatus(is_secondary=is_secondary, host=host)
        self.plan = ShardingPlan()
        self.peers = PeerTable(slot)
        self.leader = Leader(slot, options, self._send)
        self.next_at = 0.0
        self._lease = self.leader.lease
        self._script_lease: Lease | None = None  # the lease at the last complete reply
        self._replica = replica or LogReplica()
        self.log = self._replica.log
        self._transfer = StateTransfer()
        self._publisher = StatusPublisher(slot)
        self._request = OpenRequest(ScriptRequest(()), 0.0, is_open=False)
        self._loopback: deque[Message] = deque()  # from this peer to itself
        self._reducing: set[Position] = set()
        self._busy: float | None = None  # the slowest peer's busy seconds, from the last `NewEntry`
        self._state_requests: dict[int, Position] = {}  # the earliest acceptable position, by requesting peer
        self._has_waited_for_donor = False  # the timeout applies once, not to each step of the log
        self._facts = SharedValues()
        self._notices: deque[Notice] = deque(maxlen=32)
        self._diverged: set[int] = set()  # the peers for which a divergence warning was printed

    # events

    def ask(self, ask: ScriptRequest, now: float) -> None:
        """Handle a request of the script."""
        request = self._request = OpenRequest(ask, now)
        if ask.costs is not None and may_change(self.plan, (ask.costs, self.status.costs)):
            self._publisher.publish_soon()
        self.status = self.status._replace(
            position=ask.position,
            stepped=ask.stepped,
            is_up_to_date=ask.is_up_to_date,
            loaded=ask.loaded,
            lacks_memory=ask.lacks_memory,
            has_ended=ask.until == "end",
            costs=self.status.costs if ask.costs is None else ask.costs,
            step=ask.step or self.status.step,
        )
        self._transfer.on_request(ask)
        self._lease.settle(before(ask.position))
        for encoded in split(ask.data):
            match message := decode(encoded):
                case LogEntry():
                    self.log.add(message, encoded)
                case ShardReport():
                    request.shards = message
                    if message.shards:
                        self._transfer.on_caught_up()
                case SharedValue():
                    request.fact = message
                case StateOffer():
                    self._offer_state(message)
                case Notice() | FingerprintReport() if not (
                    isinstance(message, FingerprintReport) and self.plan.throughputs
                ):
                    self.outbox += [(peer, message) for peer in self.peers.links]
        if ask.is_up_to_date:
            self._replica.advance_to(ask.position)
        if self.status.has_ended:
            self._publish_status(now)
        self._proceed(now)

    def report(self, shards: ShardReport, now: float) -> None:
        """Handle a report that the script sent without a request. Its own entries follow later, so the frontier stays."""
        last = self._request.ask
        ask = ScriptRequest(shards.position, cached=last.cached, number=last.number + 1)
        request = self._request = OpenRequest(ask, now)
        request.shards = shards
        request.is_brief = True
        self.status = self.status._replace(position=shards.position)
        if self._lease.is_active:
            request.sent_to = self._lease.leader
            self._lease.send(request.sent_to, shards._replace(serial=self._replica.serial))
        self._proceed_in_lease(now)

    @property
    def is_script_waiting(self) -> bool:
        return self._request.is_open

    @property
    def _needs_request(self) -> bool:
        """Whether the script's next exchange needs a complete reply, because there is no lease or the daemon has an update."""
        return not self._lease.is_active or bool(self._notices or self._state_requests)

    def resume(self, facts: Iterable[SharedValue], frontier: Position, position: Position, file: str) -> None:
        """Resume from a checkpoint. Call this before the script's first request, after loading the entries into `log`.

        Args:
            facts: The values that the peers agreed on.
            frontier: The checkpoint's log is complete up to this position.
            position: The position of the saved state.
            file: The path of the saved state.
        """
        for fact in facts:
            self._record_shared_value(fact._replace(is_decided=False))
        self._replica.frontier = max(self._replica.frontier, frontier)
        self._transfer.stored = position, file
        self.status = self.status._replace(frontier=self._replica.frontier, is_resuming=True)

    def has_agreed_on(self, key: int) -> bool:
        return key in self._facts

    def request_state(self) -> None:
        """Make the script save its state after its next step with current weights, or at its end. A `StateSaved` action follows."""
        self._state_requests[self.slot] = ()

    def link_up(self, peer: int, now: float) -> None:
        """Send the agreed values and this peer's status to a newly connected peer."""
        self.peers.links.add(peer)
        self.outbox += [(peer, fact) for fact in self._facts]
        self.outbox.append((peer, self.status))
        self._publisher.publish_soon()

    def link_down(self, peer: int, now: float) -> None:
        """Forget a disconnected peer. A pending request is sent again, because the leader may have changed."""
        self.peers.remove(peer)
        self.leader.forget(peer)
        self._state_requests.pop(peer, None)
        self._transfer.forget(peer)
        self._request.sent_to = None
        self._publisher.publish_soon()
        self._proceed(now)

    def receive(self, peer: int, message: Message, now: float) -> None:
        """Handle a message of another peer. Raises ValueError if it is invalid."""
        is_new = self.peers.record_heartbeat(peer, now)
        self._receive(peer, message, now)
        if is_new and self.peers.leader(now) == self.slot:
            self._send(peer, self.leader.plan)
        if is_new or not isinstance(message, ShardReport | NewEntry):
            self._proceed(now)
        else:
            self._proceed_in_lease(now)

    def reduced(self, position: Position, now: float) -> None:
        """Handle the end of a `StartAllReduce` action, whether or not it succeeded."""
        self._reducing.discard(position)
        self._proceed(now)

    def downloaded(self, file: str, now: float) -> None:
        """Handle the end of a `DownloadState` action. `file` is the path of the state, or empty if the download failed."""
        self._transfer.end(file, now)
        self._proceed(now)

    def leave(self, now: float) -> None:
        """Announce that the script exited, so that the other peers need not wait for a timeout."""
        self._lease.end(now)
        self.status = self.status._replace(has_left=True)
        self._publish_status(now)

    def tick(self, now: float) -> None:
        self._proceed(now)

    def trim(self) -> None:
        """Move old entries to the store. It is a separate call, so that no reply waits for the disk."""
        self.log.trim(self._replica.frontier)

    # messages

    def _send(self, peer: int, message: Message) -> None:
        if peer == self.slot:
            self._loopback.append(message)
        else:
            self.outbox.append((peer, message))
            if isinstance(message, ShardReport | NewEntry):
                self._publisher.reached.add(peer)

    def _receive(self, peer: int, message: Message, now: float) -> None:
        """Validate and dispatch a message from any peer, including this one."""
        request = self._request
        match message:
            case PeerStatus():
                self.peers.record_status(peer, message, now)
            case ShardReport() if is_valid(message):
                self.peers.record_position(peer, message.position)
                self.leader.add(peer, message, now)
            case ComputeShards(position, shard_sizes, shards) if (
                set(shards) <= shard_sizes.keys() and min(shard_sizes.values()) > 0
            ):
                if request.waits_for(position):
                    request.compute = message
            case Replicate(position):
                if request.waits_for(position):
                    request.compute = message
            case BroadcastWeights(position):
                if request.waits_for(position):
                    request.heal = message
            case FingerprintReport():
                self._warn_if_diverged(peer, message)
            case NewEntry(None, None):
                self._receive_entry(message, now)
            case Lease(_, node_leaders) if self.slot in node_leaders and (
                node_leaders.get(peer) == peer == min(node_leaders.values())
            ):
                self._lease.begin(message, now)
            case LeaseEnd():
                self._receive_lease_end(peer, message, now)
            case NewEntry(AllReducePlan() as reduce_plan, Route() as route, data) if routes.is_valid(
                route, reduce_plan
            ):
                self._busy = message.busy
                self._receive_all_reduce(data, reduce_plan, route)
            case ShardingPlan() if all(team and min(team.values()) > 0 for team in message.throughputs.values()):
                if peer == self.peers.leader(now):
                    self.plan = message
            case FetchEntries(after):
                self._send(peer, self._replica.serve(after))
            case FetchedEntries():
                self._replica.extend(peer, message)
            case StateRequest(after):
                self._state_requests[peer] = after
            case StateOffer():
                if self._transfer.accept(peer, message, now, is_low_on_memory=_is_low_on_memory(self.status)):
                    self.actions.append(DownloadState(peer, message.num_bytes))
                    self._publish_status(now)
            case SharedValue():
                self._record_shared_value(message)
            case ProbeRequest(is_large):
                num_messages = NUM_PARTS if is_large else 1
                num_bytes = PROBE_BYTES // NUM_PARTS if is_large else 0
                for num_left in reversed(range(num_messages)):
                    self._send(peer, Probe(num_left, self.peers.waited, bytes(num_bytes)))
            case Probe(num_left, waited):
                if not num_left:
                    self.leader.probe(peer, waited + self.peers.waited, now)
            case Notice():
                self._notices.append(message)
            case _:
                raise ValueError("invalid message")

    def _receive_entry(self, result: NewEntry, now: float) -> None:
        """Log an entry. During a lease, pass it straight to the script, unless the script needs a complete reply."""
        position, record = parse_record(result.data)
        request = self._request
        is_routine = not self._needs_request and self._script_lease is self._lease.terms and position not in self.log
        if is_routine and request.is_brief and request.waits_for(position):
            request.is_open = False
            self.actions.append(result)
        self.log.put(record)
        if self._lease.in_doubt == position:
            self.leader.record(position, self._lease.terms.node_leaders, now)
        self._busy = result.busy

    def _receive_lease_end(self, peer: int, end: LeaseEnd, now: float) -> None:
        """End the lease. If the sender's last entry is new, relay it, because the sender may not reach all peers.

        Only the leader and the node leaders broadcast it, so that the traffic is not quadratic in the number of peers.
        """
        self._lease.record_end(peer, end.start, now)
        if end.data and parse_record(end.data)[0] not in self.log:
            result = NewEntry(None, None, end.data)
            self._receive_entry(result, now)
            receivers = self.peers.links - {peer}
            leaders = {self.peers.leader(now), *self._lease.terms.node_leaders.values()}
            if self.slot in leaders:
                self.outbox += [(each, result) for each in receivers]
            else:
                self.outbox += [(each, end) for each in receivers & leaders]

    def _receive_all_reduce(self, encoded: bytes, reduce_plan: AllReducePlan, route: Route) -> None:
        """Log the entry of a large all-reduce. If this peer is a participant, make the driver start or refuse it."""
        entry = decode(encoded)
        if not isinstance(entry, LogEntry):
            raise ValueError("invalid message")
        is_new = entry.position not in self.log
        self.log.add(entry, encoded)
        if self.slot not in route.node_leaders:
            return
        self._replica.serial = max(self._replica.serial, reduce_plan.step)
        request = self._request
        role = routes.role_of(self.slot, route, reduce_plan)
        can_take_part = is_new and request.has_shards_of(self.slot, entry)
        if route.group is not None and (request.shards is None or request.shards.offer is None):
            can_take_part = False
        if role and not request.waits_for(entry.position):
            can_take_part = False
        if role and can_take_part:
            request.role = role
            request.group = route.group
        elif can_take_part:
            self._reducing.add(entry.position)
        self.actions.append(StartAllReduce(entry.position, reduce_plan, route, can_take_part))

    def _warn_if_diverged(self, peer: int, mark: FingerprintReport) -> None:
        """Warn if another peer ran a replicated pass with different inputs, labels or optimizer settings.

        Only the first input is compared, because the others can be model outputs that drifted.
        """
        entry = self.log.get(mark.position)
        if entry is None or entry.fingerprint is None or self.plan.throughputs or peer in self._diverged:
            return
        own, other = (
            each._replace(weights=(), inputs=each.inputs[:1]) for each in (entry.fingerprint, mark.fingerprint)
        )
        if cause := own.difference(other):
            self._diverged.add(peer)
            what = {"settings": "optimizer settings", "inputs": "model inputs"}.get(cause, cause)
            for receiver in (self.slot, *self.peers.links):
                self._send(receiver, Notice(DIVERGENCE_NOTICE.format(*sorted((self.slot, peer)), what)))

    def _record_shared_value(self, fact: SharedValue) -> None:
        """Record a shared value. If it is only a proposal, broadcast the value that wins."""
        decided = self._facts.decide(fact)
        if not fact.is_decided:
            self.outbox += [(peer, decided) for peer in self.peers.links]
        if self._request.fact is not None and self._request.fact.key == fact.key:
            self._request.fact = decided

    def _offer_state(self, offer: StateOffer) -> None:
        """Offer the state that the script just saved to the peers that requested it, and to a pending checkpoint."""
        for peer, after in list(self._state_requests.items()):
            if peer == self.slot:
                self.actions.append(StateSaved(offer, before(offer.position), [*self._facts]))
                del self._state_requests[peer]
            elif after <= offer.position or offer.is_final:
                self._send(peer, offer._replace(sources="{}"))
                del self._state_requests[peer]
                if not offer.is_final and _is_low_on_memory(self.peers.statuses.get(peer, PeerStatus())):
                    self._request.low_memory_receiver = peer

    def _publish_status(self, now: float) -> None:
        """Update this peer's status, and send it to the peers that need it."""
        others = self.peers.live(now)
        replica = self._replica
        transfer = self._transfer
        status = self.status._replace(frontier=replica.frontier)
        backlog = replica.log.backlog(status.position)
        # The backlog only shows the entries that have arrived.
        num_passes = max(replica.frontier, status.position, (0,))[0]
        has_log = replica.head(others)[:1] <= (num_passes + MISSING_CALLS,)
        self.status = status._replace(
            # A secondary hides its log, so that a primary that is only slightly behind does not start to fast-forward.
            frontier=replica.frontier if self._is_needed or not status.is_secondary else (),
            lag=backlog.seconds,
            is_near=backlog.is_near and has_log,
            is_idle=self.is_idle,
            is_copying=transfer.is_busy,
            is_resuming=transfer.stored is not None,
            blocks_others=now < transfer.holds_until,
            released=transfer.released(status, self.peers.reliable(now)),
            delay=self.peers.delay,
        )
        self.outbox += self._publisher.publish(self.status, self.peers, now)

    # progress

    def _proceed_in_lease(self, now: float) -> None:
        """Like `_proceed`, after a report or an entry. While the lease handles these, all other work waits for the next tick."""
        while self._loopback:
            self._receive(self.slot, self._loopback.popleft(), now)
        if not self._lease.is_active or self._lease.for_leader or (self._request.is_open and self._has_result()):
            self._proceed(now)

    def _proceed(self, now: float) -> None:
        """Advance the protocol after an event: send what is due, run the leader role, and reply to the script if possible."""
        self.peers.discount_pause(now)
        is_idle = self.is_idle
        if is_idle:
            self._request.was_idle = True
        is_due = now >= self._publisher.due_at or is_idle != self.status.is_idle
        if is_due:
            self._publish_status(now)
        others = self.peers.live(now)
        statuses = {self.slot: self.status, **others}
        leader = min(statuses)
        self._lease.round_trip = max(self.peers.round_trip, self.peers.delay)
        self._lease.check(statuses, now)
        if leader != self.slot:
            self.leader.follow(self.plan)
        elif is_due:
            self.leader.make_plan(statuses, now)
        self._request_transfer(others, now)
        if self._request.is_open and not self._lease.awaits_answers(now):
            self._forward_to_leader(others, leader)
        while True:
            while self._loopback:
                self._receive(self.slot, self._loopback.popleft(), now)
            deadline = self.leader.proceed(statuses, now)
            if not self._loopback:
                break
        # An entry in doubt must come from the lease, which also passes it to the leader role and to the other peers.
        is_in_doubt = self._lease.in_doubt and (self._lease.is_active or self._lease.awaits_answers(now))
        if not (self.status.has_ended or is_in_doubt):
            fetch = self._replica.fetch(others, self.status.position)
            if fetch is not None:
                self._send(*fetch)
        if self._request.is_open and self._can_reply(others, now):
            self._reply(others)
        self.next_at = min(deadline, self._publisher.due_at)

    def _request_transfer(self, others: dict[int, PeerStatus], now: float) -> None:
        """Request the training state from a donor if this peer's weights are stale and a transfer is due."""
        transfer = self._transfer
        ask = self._request.ask
        transfer.check_donor(others, now)
        if self.status.is_up_to_date or self.status.has_ended:
            return
        is_at_head = self._request.is_open and not self._has_reached(ask, others)
        if (donor := transfer.begin(others, is_at_head, now)) is not None:
            self._publish_status(now)
            earliest = (ask.position[0] + ask.lead, 0) if ask.lead and ask.position else ask.position
            self._send(donor, StateRequest(earliest))

    def _forward_to_leader(self, others: dict[int, PeerStatus], leader: int) -> None:
        """Send the script's pending shards or proposed value to the leader, and again after a change of leader."""
        request = self._request
        if request.sent_to == leader:
            return
        if request.fact is not None and not request.fact.is_decided:
            if request.fact.key in self._facts:
                request.fact = self._facts.decide(request.fact)
                return
            request.sent_to = leader
            self._send(leader, request.fact)
        elif (shards := request.shards) is not None and not self._is_decided(shards.position, others):
            request.sent_to = leader
            self._lease.send(leader, shards._replace(serial=self._replica.serial))

    def _is_decided(self, position: Position, others: dict[int, PeerStatus]) -> bool:
        """Return whether any peer's log has reached this position."""
        return self._replica.has(position) or self._replica.head(others) >= position

    def _has_reached(self, ask: ScriptRequest, others: dict[int, PeerStatus]) -> bool:
        """Return whether the cluster has reached the step or entry that a fast-forwarding script waits for."""
        if ask.until == "step":
            return self.peers.stepped > ask.position
        return ask.until != "entry" or self._is_decided(ask.position, others)

    # the reply

    def _wait_reason(self, others: dict[int, PeerStatus]) -> WaitReason:
        """Return what the pending request is waiting for."""
        request = self._request
        goal = self._request.goal
        if not request.role and request.shards is not None and request.ask.position in self._reducing:
            return WaitReason.SUM
        if request.role or self._stop_reason(others):
            return WaitReason.NOTHING
        is_held = self._transfer.donor is not None or self.is_idle
        return WaitReason.HOLD if is_held and goal not in (WaitReason.FACT, WaitReason.RELEASE) else goal

    def _can_reply(self, others: dict[int, PeerStatus], now: float) -> bool:
        """Return whether the pending request can be answered now."""
        match wait := self._wait_reason(others):
            case WaitReason.FACT:
                return self._has_shared_value()
            case WaitReason.RELEASE:
                return self._is_released(others, now)
            case WaitReason.TEAM:
                return self._has_team(now)
            case WaitReason.RESULT:
                return self._has_result()
            case WaitReason.PROGRESS:
                return self._has_progress(others, now)
            case WaitReason.NOTHING | WaitReason.SUM | WaitReason.HOLD:
                return wait is WaitReason.NOTHING

    def _has_shared_value(self) -> bool:
        return self._request.fact is not None and self._request.fact.is_decided

    def _is_released(self, others: dict[int, PeerStatus], now: float) -> bool:
        """Return whether to wake a finished script, either to save its state or because no peer needs it any more."""
        waiting = [each for each in others.values() if not each.is_secondary and self.slot not in each.released]
        is_overdue = now > self._request.at + DONOR_SECONDS and not any(each.is_copying for each in waiting)
        is_awaited = bool(waiting) and not is_overdue and (self._is_needed or not self.status.is_secondary)
        return bool(self._state_requests) or not is_awaited

    def _has_team(self, now: float) -> bool:
        """Return whether the peer that is low on memory now has a shard, or the wait for that timed out."""
        has_shard = any(self._request.low_memory_receiver in team for team in self.plan.throughputs.values())
        return has_shard or now > self._request.at + TEAM_SECONDS

    def _has_result(self) -> bool:
        return self._request.compute is not None or self._replica.has(self._request.ask.position)

    def _has_progress(self, others: dict[int, PeerStatus], now: float) -> bool:
        """Return whether a script that waits for an entry or a step can continue."""
        replica = self._replica
        ask = self._request.ask
        if ask.until == "entry" and not replica.has(ask.position) and replica.head(others) >= ask.position:
            return False  # the entry is on its way
        if ask.is_up_to_date or self._transfer.file or self._has_reached(ask, others):
            return True
        return self._has_no_donor(others, now)

    def _has_no_donor(self, others: dict[int, PeerStatus], now: float) -> bool:
        """Return whether a fast-forward must give up, because no peer has current weights. A potential donor restarts the timeout."""
        if self._transfer.potential_donors(others):
            self._request.at = now
            self._has_waited_for_donor = False
            return False
        self._has_waited_for_donor |= now > self._request.at + DONOR_SECONDS
        have_ended = bool(others) and all(each.has_ended for each in others.values())
        return have_ended or self._has_waited_for_donor

    @property
    def is_idle(self) -> bool:
        """Whether this is a secondary that is kept idle, because it would only take CPU time from the primary.

        It first completes any entry that it sent a report for.
        """
        is_held = self._request.is_open and self._request.shards is None and not self.status.has_ended
        is_useless = not self.plan.is_worth_sharding and self.status.position > START and is_held
        return self.status.is_secondary and is_useless and not self._is_needed

    @property
    def _is_needed(self) -> bool:
        """Whether this host's primary depends on its secondaries, because it is out of memory or has stale weights."""
        primaries = (
            each for each in self.peers.statuses.values() if each.host == self.status.host and not each.is_secondary
        )
        return any(
            not (each.has_ended or each.has_left) and (each.lacks_memory or not each.is_up_to_date)
            for each in primaries
        )

    def _stop_reason(self, others: dict[int, PeerStatus]) -> Literal["", "forgotten", "needless"]:
        """Return why the script must leave the cluster, or "" if it can stay."""
        status = self.status
        if self._replica.is_lost:
            return "forgotten"
        is_inactive = (
            status.is_secondary
            and not status.has_ended
            and (self.is_idle or not (status.is_up_to_date and status.is_near))
        )
        have_ended = self.peers.has_met_primary and all(each.has_ended or each.is_secondary for each in others.values())
        return "needless" if is_inactive and have_ended else ""

    def _reply(self, others: dict[int, PeerStatus]) -> None:
        """Answer the pending request with the next log entries, the plan and the state of the cluster."""
        request = self._request
        replica = self._replica
        entries, frontier = replica.read(request.ask.position, request.ask.cached)
        stop = self._stop_reason(others)
        request.is_open = False
        offer, file = self._transfer.take()
        donors = [each for each in self._transfer.potential_donors(others) if not each.has_ended]
        self._has_waited_for_donor &= not donors
        # Two stragglers must not both let their weights go stale, each expecting to copy the other's.
        can_follow = any(each.position > request.ask.position or each.is_resuming for each in donors)
        next_pass = (max(request.ask.position, START)[0] + 1,)
        compute = None if replica.has(request.ask.position) else request.compute
        messages: list[Message | None] = [compute, request.heal, request.fact, *self._notices]
        self._notices.clear()
        self._script_lease = self._lease.terms
        view = DaemonReply(
            self.plan,
            frontier,
            replica.head(others),
            self.peers.stepped,
            num_peers=1 + len(others),
            can_follow=can_follow,
            may_skip=can_follow and replica.log.backlog(request.ask.position).may_skip,
            can_copy=bool(donors),
            has_original_donor=any(not each.loaded for each in donors),
            can_compute=not all(each.lacks_memory for each in donors),
            can_resume=self._transfer.stored is not None,
            is_needed=any(not (each.is_secondary or (each.is_up_to_date and each.is_near)) for each in others.values()),
            save_after=min(self._state_requests.values(), default=None),
            role=request.role,
            group=request.group,
            has_lease=self._lease.is_active and not self._state_requests,
            busy=self._busy,
            offer=offer,
            state=file,
            number=request.ask.number,
            stop=stop,
            was_idle=request.was_idle,
            is_alone=all(each.is_idle and each.position[:1] < request.ask.position[:1] for each in others.values()),
            round_trip=self.peers.round_trip,
            data=join([*entries, *(encode(each) for each in messages if each is not None)]),
        )
        self._transfer.may_fast_forward = can_follow and (view.may_skip or view.head[:1] > next_pass)
        if (
            self.status.is_up_to_date
            and request.ask.signature_id is not None
            and request.ask.signature_id not in self.plan.throughputs
        ):
            # The script will replicate this pass. Report it as passed, so that a peer with a slightly newer plan does not wait.
            self.status = self.status._replace(position=(*request.ask.position, 0))
        is_all_reduce = request.shards is not None and request.shards.size > 0 and compute is None and not request.role
        self.actions.append(ReplyToScript(view, request.ask.position if is_all_reduce else None))


def _is_low_on_memory(status: PeerStatus) -> bool:
    """Return whether a peer ever ran out of memory. The next replicated pass would then force it to fast-forward again."""
    return any(each.max_rows for each in status.costs.values())
