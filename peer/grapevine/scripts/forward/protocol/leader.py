"""The leader commits the log entries of sharded passes and all-reduces, and publishes the sharding plan.

The live peer with the lowest id leads. Failover needs no handover: peers resend their pending shards, and their statuses contain all
measurements.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from grapevine.allreduce.decision import AllReducePlan
from grapevine.balancing.links import MIN_PROBED, MIN_QUANTIZED, is_bottleneck
from grapevine.scripts.forward.protocol.agreement import ShardingAgreement
from grapevine.scripts.forward.protocol.encoding import Message, encode
from grapevine.scripts.forward.protocol.exchange import GRACE, ShardCollector
from grapevine.scripts.forward.protocol.lease import LeaseHolder
from grapevine.scripts.forward.protocol.messages import (
    SMALL_BYTES,
    START,
    BroadcastWeights,
    LogEntry,
    NewEntry,
    Notice,
    PeerStatus,
    Position,
    Replicate,
    ShardingPlan,
    ShardReport,
)
from grapevine.scripts.forward.protocol.planning import NetworkEstimate, PlanHistory, make_plan, may_change
from grapevine.scripts.forward.protocol.probing import LinkProber
from grapevine.scripts.forward.protocol.routes import group_obstacle, make_route

#: How long the first training pass waits for the minimum number of peers.
START_SECONDS: Final = 120.0
#: The assumed duration of a shard whose call signature has not been timed yet.
FIRST_SECONDS: Final = 10.0
#: A peer that starts to take part in sharding gets this much extra time, in addition to an allowance for its lag.
JOIN_SECONDS: Final = 2.0
#: A straggler gets no shards during a backoff. The backoff doubles up to the maximum, and is reset once the peer is punctual for that long.
MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.25, 30.0
QUANTIZATION_NOTICE: Final = "a link is slow, so gradients are quantized to int8; --full-precision disables this"
#: The first passes are checked and timed, so no peer goes idle before FIRST_CALLS training passes. After FEW_SECONDS, FEW_CALLS are enough.
FIRST_CALLS, FEW_CALLS, FEW_SECONDS = 8, 4, 2.0
#: An unchanged plan is repeated after this many seconds, because peers may have followed another leader meanwhile.
PLAN_SECONDS: Final = 0.5
#: The maximum number of entries whose shards are collected at the same time.
MAX_OPEN: Final = 64
#: The serial number of an all-reduce, modulo this value, is its leader's id. The all-reduces of two leaders therefore never mix.
NUM_LEADERS: Final = 256
#: Serial numbers from other peers are clamped to this value, so that the following ones are still valid.
MAX_SERIAL: Final = 1 << 52


class LeaderOptions(NamedTuple):
    """The user's options that affect the leader.

    Attributes:
        min_peers: How many peers must reach the first training pass before training starts.
        may_quantize: Whether gradients may be quantized to int8.
    """

    min_peers: int = 1
    may_quantize: bool = True


class _Punctuality:
    """Tracks the missed deadlines of one peer.

    Attributes:
        paused_until: The peer gets no shards before this time.
        pause: The current backoff, in seconds.
        on_time: The last entry for which the peer reported in time; empty after a missed deadline.
    """

    def __init__(self) -> None:
        self.paused_until = -math.inf
        self.pause = 0.0
        self.on_time: Position = ()

    def miss(self, now: float) -> None:
        """Record a missed deadline, and start the backoff."""
        is_repeated = now < self.paused_until + MAX_PAUSE_SECONDS
        self.pause = min(2 * self.pause, MAX_PAUSE_SECONDS) if is_repeated else MIN_PAUSE_SECONDS
        self.paused_until = now + self.pause
        self.on_time = ()


class Leader:
    """Turns the peers' shards into log entries, and plans which forward passes to shard.

    In all methods, `statuses` covers the live peers, including this one.

    Args:
        slot: This peer's id.
        options: The user's options.
        send: Sends a message to a peer, which can be this one.

    Attributes:
        lease: Sees each report first, and passes on those that need a decision.
    """

    def __init__(self, slot: int, options: LeaderOptions, send: Callable[[int, Message], object]) -> None:
        self.options = options
        self.plan = ShardingPlan()
        self.lease = LeaseHolder(slot, send)
        self._next_plan: ShardingPlan | None = None  # it waits for the end of a lease
        self._history = PlanHistory()
        self._agreement = ShardingAgreement()
        self._slot = slot
        self._send = send
        self._open: dict[Position, ShardCollector] = {}
        self._committed: deque[tuple[Position, float]] = deque(maxlen=MAX_OPEN)
        self._punctuality: dict[int, _Punctuality] = {}
        # The recent duration of the slowest shard, by (call signature, whether the entry is an all-reduce).
        self._usual_seconds: dict[tuple[int, bool], float] = {}
        self._probing = LinkProber()
        self._serial = 0
        self._contributors: set[int] = set()  # the peers that contributed to a large all-reduce so far
        self._planned_at = -math.inf
        self._planned_steps = 0  # the steps that this peer's script had reported at the last plan
        self._began_at = math.inf
        self._announced: set[str] = set()

    def add(self, peer: int, shards: ShardReport, now: float) -> None:
        """Record a peer's report. Call `proceed` afterwards, unless the lease lasts and passed nothing on."""
        if (reports := self.lease.add(peer, shards, now)) is not None and not shards.is_copy:
            self._record_unanimous(reports, now)

    def _record_unanimous(self, reports: Mapping[int, ShardReport], now: float) -> None:
        """Record an entry that was committed under this peer's lease."""
        own = reports[self._slot]
        self.record(own.position, reports, now)
        self._record_seconds(own, max(each.seconds for each in reports.values()))
        self._agreement.conclude(reports, {}, self.plan)

    def record(self, position: Position, punctual: Iterable[int], now: float) -> None:
        """Record that an entry was committed, here or on another host, and which peers reported in time."""
        self._open.pop(position, None)
        self._committed.append((position, now))
        self.lease.settle(position)
        for peer in punctual:
            self._punctuality_of(peer).on_time = position

    def _record_seconds(self, report: ShardReport, seconds: float) -> None:
        key = report.signature_id, bool(report.size)
        self._usual_seconds[key] = max(seconds, 0.8 * self._usual_seconds.get(key, 0.0))

    def _collect(self, peer: int, shards: ShardReport, now: float) -> None:
        self._serial = max(self._serial, min(shards.serial, MAX_SERIAL))
        if any(shards.position == position for position, _ in self._committed):
            return
        if shards.position not in self._open and len(self._open) < MAX_OPEN:
            usual = self._usual_seconds.get((shards.signature_id, bool(shards.size)), FIRST_SECONDS)
            self._open[shards.position] = ShardCollector(usual, now)
        for position, collector in self._open.items():
            if position == shards.position:
                collector.add(peer, shards, now)

    def follow(self, plan: ShardingPlan) -> None:
        """Adopt the current leader's plan while this peer is a follower."""
        self.plan = plan
        self._next_plan = None
        self._agreement.keep(())

    def probe(self, peer: int, waited: float, now: float) -> None:
        """Record a completed link probe, and request the next one."""
        self._probing.add(peer, waited, now)
        self._request_probe(now)

    def _request_probe(self, now: float) -> None:
        if (request := self._probing.request(now)) is not None:
            self._send(*request)

    def forget(self, peer: int) -> None:
        """Forget a disconnected peer, because its id can be reused."""
        self._punctuality.pop(peer, None)
        self._probing.forget(peer)
        self._contributors.discard(peer)

    def proceed(self, statuses: Mapping[int, PeerStatus], now: float) -> float:
        """Commit all entries that are ready. Return the time by which this method must be called again."""
        lease = self.lease
        deadline = lease.check(statuses, now)
        while lease.for_leader:
            self._collect(*lease.for_leader.pop(0))
        if lease.awaits_answers(now):
            return deadline
        if self._next_plan is not None:
            self._publish_plan(self._next_plan, statuses, now)
        return min([deadline, *(self._proceed(position, statuses, now) for position in sorted(self._open))])

    def _proceed(self, position: Position, statuses: Mapping[int, PeerStatus], now: float) -> float:
        """Advance one pending entry: wait for peers, reassign shards, or commit it. Return its next deadline."""
        collector = self._open[position]
        eligible = {slot for slot, status in statuses.items() if status.position <= position and not status.has_ended}
        # A peer that ran out of memory in this pass waits for the entry, so waiting for that peer would deadlock.
        out_of_memory = {
            slot for slot in eligible if statuses[slot].lacks_memory and statuses[slot].position == position
        }
        eligible -= out_of_memory - collector.received.keys()
        for peer in collector.received.keys() - eligible:
            collector.give_up(peer)
            collector.received.pop(peer, None)
        if not collector.received:
            del self._open[position]
            return math.inf
        # A peer that is past this position has replicated the pass, unless its host committed the entry under a lease.
        confirmed = {slot: statuses[slot] for slot in statuses.keys() - self.lease.unconfirmed()}
        if (decision := self._agreement.veto(collector.received, confirmed)) is not None:
            return self._replicate(decision)
        lacks_peers = position == START and len(collector.received) < self.options.min_peers
        if lacks_peers and now < collector.opened_at + START_SECONDS:
            return collector.opened_at + START_SECONDS
        if (_required_peers(statuses) & eligible) - collector.received.keys():
            # No deadline is needed: a hold expires by itself, and secondary peers are useless without their primary.
            return math.inf
        joining = self._agreement.awaited(collector.received, statuses)
        deadlines = {
            peer: collector.deadline(peer, self._extra_seconds(peer, statuses[peer], peer in joining))
            for peer in (collector.awaited() | joining) & eligible
            if (statuses[peer].is_up_to_date and not statuses[peer].is_idle) or peer in collector.received
        }
        waiting = {peer: deadline for peer, deadline in deadlines.items() if now < deadline}
        if waiting:
            return min(waiting.values())
        if (decision := self._agreement.conclude(collector.received, statuses, self.plan)) is not None:
            return self._replicate(decision)
        for peer in collector.awaited():
            collector.give_up(peer)
        requests = list(collector.assign(statuses, now))
        if deadlines or requests:
            collector.was_delayed = True
        if collector.is_streamed and (requests or not self._has_known_contributors(collector)):
            self._cancel_stream(position, statuses, now)
            return math.inf
        for peer, request in requests:
            self._send(peer, request)
        if requests:
            return min(collector.deadline(peer, 0.0) for peer, _ in requests)
        del self._open[position]
        if collector.received:
            self._commit(collector, statuses, now)
        return math.inf

    def _replicate(self, decision: Replicate) -> float:
        """Make the peers replicate a forward pass. No entry is committed, because each peer logs a replicated pass itself."""
        for peer in self._open.pop(decision.position).received:
            self._send(peer, decision)
        return math.inf

    def _has_known_contributors(self, collector: ShardCollector) -> bool:
        """Return whether all contributors took part in a large all-reduce before. Only then are their timeouts calibrated."""
        return {peer for peer, each in collector.received.items() if each.shards} <= self._contributors

    def _cancel_stream(self, position: Position, statuses: Mapping[int, PeerStatus], now: float) -> None:
        """Cancel a streamed all-reduce by committing an empty entry.

        The peers then retry with complete vectors, which allows missing shards to be reassigned.
        """
        del self._open[position]
        self._committed.append((position, now))
        result = NewEntry(None, None, encode(LogEntry(position, "")))
        for peer in statuses:
            self._send(peer, result)

    def _extra_seconds(self, peer: int, status: PeerStatus, is_new: bool) -> float:
        """Return a peer's deadline extension, for its network latency and for catching up if it just joined."""
        last_position = self._committed[-1][0] if self._committed else ()
        is_joining = is_new or not self._punctuality_of(peer).on_time or last_position <= START
        return 2 * status.delay + (JOIN_SECONDS + 2 * status.lag if is_joining else 0.0)

    def _punctuality_of(self, peer: int) -> _Punctuality:
        return self._punctuality.setdefault(peer, _Punctuality())

    def _commit(self, collector: ShardCollector, statuses: Mapping[int, PeerStatus], now: float) -> None:
        """Build the entry from the collected shards, penalize stragglers, and broadcast the entry."""
        previous_at = self._committed[-1][1] if self.plan.throughputs and self._committed else collector.opened_at
        entry = collector.entry(now - previous_at)
        last = self._committed[-1][0] if self._committed else None
        were_all_on_time = all(self._punctuality_of(peer).on_time == last for peer in collector.received)
        self.record(entry.position, collector.received, now)
        # Two groups of absent peers keep their shards. A peer that replicated this pass is ahead, and waits at its next one. A peer that is
        # out of memory could not compute the replicated passes of a plan that excludes it.
        behind = {
            slot for slot, status in statuses.items() if status.position <= entry.position and not status.lacks_memory
        }
        for peer in (collector.late | collector.faulty) & behind:
            self._punctuality_of(peer).miss(now)
        for peer in collector.faulty:
            self._announce(
                f"peer {peer} computed NaN where another peer did not, so its shard was recomputed", statuses
            )
        reduce_plan = None
        if entry.sources:
            used = collector.received[next(iter(entry.sources.values()))]
            self._record_seconds(used, collector.seconds)
            if 4 * used.size > SMALL_BYTES:
                reduce_plan = self._plan_all_reduce(entry, collector, statuses)
                if obstacle := group_obstacle(reduce_plan, collector.received):
                    self._announce(f"--trusted-network has no effect, because {obstacle}", statuses)
            if collector.has_divergence:
                self._send(min(entry.sources.values()), BroadcastWeights(entry.position))
        is_steady = were_all_on_time and not (collector.late or collector.was_delayed)
        busy = max(each.busy for each in collector.received.values()) if is_steady else None
        route = reduce_plan and make_route(reduce_plan, statuses, collector.received)
        result = NewEntry(reduce_plan, route, encode(entry), busy)
        # The order matters. A straggler must get this entry before a plan that stops sharding the pass. The other peers need that plan
        # before they continue to their next pass.
        for peer in sorted(statuses.keys() - collector.received.keys()):
            self._send(peer, result)
        if collector.late or collector.faulty:
            self.make_plan(statuses, now)
        if self.plan.throughputs and self._next_plan is None:
            self.lease.grant(collector.received, statuses, is_slow=self._probing.rate(statuses) < math.inf)
        for peer in sorted(collector.received):
            self._send(peer, result)

    def _plan_all_reduce(
        self, entry: LogEntry, collector: ShardCollector, statuses: Mapping[int, PeerStatus]
    ) -> AllReducePlan:
        """Choose the participants, the wire format and the grace period for the all-reduce of a large vector."""
        self._serial = (self._serial // NUM_LEADERS + 1) * NUM_LEADERS + self._slot % NUM_LEADERS
        weights = {peer: float(peer in entry.sources.values()) for peer in sorted(collector.received)}
        receivers = (
            slot for slot, each in statuses.items() if (each.is_up_to_date or each.is_copying) and not each.has_ended
        )
        used = [collector.received[peer] for peer in entry.sources.values()]
        first = used[0]
        rate = self._probing.rate(statuses)
        is_slow = first.size >= MIN_QUANTIZED and is_bottleneck(4 * first.size / rate, collector.seconds)
        quantizes = is_slow and self.options.may_quantize and all(each.may_quantize and each.is_finite for each in used)
        if quantizes and not first.are_factors:
            self._announce(QUANTIZATION_NOTICE, statuses)
        self._contributors.update(entry.sources.values())
        return AllReducePlan(
            self._serial,
            0,
            weights,
            tuple(sorted(set(receivers) - weights.keys())),
            (first.size, first.num_exact),
            "factors" if first.are_factors else "int8" if quantizes else "bf16" if first.is_bfloat16 else "fp32",
            str(first.signature_id),
            (GRACE if first.is_streamed else 0.3) * collector.seconds,
        )

    def _announce(self, text: str, statuses: Mapping[int, PeerStatus]) -> None:
        """Make all peers print a message, unless it was printed before."""
        if text not in self._announced:
            self._announced.add(text)
            for peer in statuses:
                self._send(peer, Notice(text))

    # the plan

    def make_plan(self, statuses: Mapping[int, PeerStatus], now: float) -> None:
        """Compute the sharding plan, and broadcast it if it changed or is due to be repeated."""
        if self.lease.is_active and not self._is_plan_due(statuses, now):
            return
        self._planned_steps = statuses[self._slot].step.num_steps
        running = {slot: status for slot, status in statuses.items() if not status.has_ended}
        largest = max(
            (max(cost.gradient_bytes, cost.result_bytes) for each in running.values() for cost in each.costs.values()),
            default=0.0,
        )
        first_of_host = {status.host: slot for slot, status in sorted(running.items(), reverse=True)}
        if largest >= MIN_PROBED:
            self._probing.watch(slot for host, slot in first_of_host.items() if host != statuses[self._slot].host)
            self._request_probe(now)
        # In an all-reduce among n hosts, each sends 2 (n - 1) / n vectors.
        rate = self._probing.rate(running) / max(2 - 2 / max(len(first_of_host), 1), 1.0)
        gradient_rate = rate * (4 if self.options.may_quantize and largest >= 4 * MIN_QUANTIZED else 1)
        network = NetworkEstimate({slot: status.delay for slot, status in running.items()}, rate, gradient_rate)
        ready = [
            slot
            for slot, status in running.items()
            if self._is_ready(slot, status, now) and not self._probing.is_pending(first_of_host[status.host])
        ]
        plan = make_plan(running, ready, network, self.plan, self._history)
        position = max((status.position for status in statuses.values()), default=())
        if position > START:
            self._began_at = min(self._began_at, now)
        warm_up_passes = FEW_CALLS if now > self._began_at + FEW_SECONDS else FIRST_CALLS
        if position < (warm_up_passes,):
            plan = plan._replace(is_worth_sharding=True)
        self._publish_plan(plan, statuses, now)

    def _is_plan_due(self, statuses: Mapping[int, PeerStatus], now: float) -> bool:
        """Return whether to plan during a lease: after a renewal, or while the measurements contradict the plan."""
        return (
            now >= self._planned_at + PLAN_SECONDS
            or statuses[self._slot].step.num_steps != self._planned_steps
            or may_change(self.plan, (each.costs for each in statuses.values()))
            or any(balancer.is_losing_time for balancer, _ in self._history.signatures.values())
        )

    def _publish_plan(self, plan: ShardingPlan, statuses: Mapping[int, PeerStatus], now: float) -> None:
        """Broadcast a plan. A new one ends the lease, and follows its last entry, so that all scripts get it at the same position."""
        self._next_plan = None
        if plan != self.plan:
            self.lease.end_for_plan(now)
            if self.lease.unconfirmed():
                self._next_plan = plan
                return
        self._agreement.keep(plan.throughputs)
        if plan != self.plan and not plan.throughputs:
            for peer in {slot for team in self.plan.throughputs.values() for slot in team}:
                self._punctuality_of(peer).on_time = ()
        if plan != self.plan or now >= self._planned_at + PLAN_SECONDS:
            self.plan = plan
            self._planned_at = now
            for peer in statuses:
                self._send(peer, plan)

    def _is_ready(self, peer: int, status: PeerStatus, now: float) -> bool:
        """Return whether a peer can be given shards. If others are already sharding, it must first report in time without a shard."""
        punctuality = self._punctuality_of(peer)
        if not status.position or status.is_idle or now < punctuality.paused_until:
            return False
        is_sharding = (
            bool(self.plan.throughputs and self._committed)
            and now < self._committed[-1][1] + 2 * max(self._usual_seconds.values(), default=0) + 1
        )
        if status.blocks_others or not status.is_up_to_date:
            return status.blocks_others
        is_in_team = status.is_near and any(peer in team for team in self.plan.throughputs.values())
        is_recent = (
            bool(self._committed) and punctuality.on_time >= self._committed[max(len(self._committed) - 3, 0)][0]
        )
        return is_in_team or (is_recent if is_sharding else status.is_near)


def _required_peers(statuses: Mapping[int, PeerStatus]) -> set[int]:
    """Return the peers that every entry waits for.

    These are the peers that requested a hold for a state transfer, and the primary peer if there is only one, since the user sees only its
    output.
    """
    primaries = {slot for slot, status in statuses.items() if not status.is_secondary}
    return {
        slot
        for slot, status in statuses.items()
        if (status.blocks_others and not status.is_idle) or (primaries == {slot} and status.is_up_to_date)
    }
