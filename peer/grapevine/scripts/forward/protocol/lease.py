"""A lease lets each host commit log entries by itself, so that an exchange takes one network hop instead of two.

While it lasts, the peers and the sharding plan are fixed. Each peer sends its report to the node leader of every host, one of which is the
cluster's leader. A node leader commits an entry only from the matching reports of all peers, so all hosts build the same bytes. Anything
else ends the lease, and the leader continues with the reports that it has.

Another host may have committed the last entry by then. That needs this peer's report, so at most one position is *in doubt*: the one for
which it sent copies and has no entry. Neither it nor the plan is decided until all node leaders have answered with their last entry. If
one stays silent, its shards are recomputed with the same samples and seeds.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final

from grapevine.scripts.forward.protocol.encoding import Message, encode
from grapevine.scripts.forward.protocol.exchange import GRACE, MIN_GRACE_SECONDS, is_unanimous, merge_unanimous
from grapevine.scripts.forward.protocol.messages import (
    SMALL_BYTES,
    Lease,
    LeaseEnd,
    NewEntry,
    PeerStatus,
    Position,
    ShardReport,
)

#: A lease is granted after this many consecutive unanimous entries. The number doubles after each lease that covered fewer.
MIN_STREAK, MAX_STREAK = 6, 384
#: The same number after a new plan on a single host. The first entry shows the scripts that the lease has ended.
PLAN_STREAK: Final = 2
#: A peer's traffic grows with the number of hosts, so larger clusters get no lease. The second limit applies if a link is slow.
MAX_HOSTS, MAX_SLOW_HOSTS = 8, 4
#: How long a peer waits for the node leaders' answers, besides the latency. A daemon that was suspended for so long ends its lease.
ANSWER_SECONDS: Final = 0.3
#: A peer can be one entry ahead of a node leader, so no more entries than these are incomplete.
MAX_PENDING: Final = 2


class LeaseHolder:
    """One peer's side of the leases.

    Args:
        slot: This peer's id.
        send: Sends a message to a peer, which can be this one.

    Attributes:
        terms: The latest lease.
        is_active: Whether it still lasts.
        leader: The peer that granted it.
        in_doubt: The position for which this peer sent copies and has no entry, if any.
        round_trip: The round-trip time to the farthest host. The caller updates it.
        for_leader: The (sender, report, time of arrival) that this peer must decide as the leader. The caller drains it.
    """

    def __init__(self, slot: int, send: Callable[[int, Message], object]) -> None:
        self.terms = Lease((), {slot: slot})
        self.is_active = False
        self.round_trip = 0.0
        self.for_leader: list[tuple[int, ShardReport, float]] = []
        self._slot = slot
        self._send = send
        self.leader = slot
        self._node_leaders: list[int] = []
        self._pending: dict[Position, dict[int, tuple[ShardReport, float]]] = {}
        self._completed: Position = ()  # the last position for which all reports arrived
        self._last_entry = b""  # the last one that this peer committed
        self.in_doubt: Position | None = None
        self._ended: dict[int, Position] = {}  # the start of the last lease that each peer ended
        self._ran_at = self._ended_at = -math.inf
        self._streak = 0
        self._min_streak = self._num_completed = MIN_STREAK

    def grant(self, reports: Mapping[int, ShardReport], statuses: Mapping[int, PeerStatus], *, is_slow: bool) -> None:
        """On the leader, count an entry, and grant a lease if one is due. All scripts must still be waiting for that entry."""
        if self.is_active:
            return
        first = reports[min(reports)]
        has_all = reports.keys() == statuses.keys() == first.shard_sizes.keys() and self._slot == min(statuses)
        is_steady = has_all and is_unanimous(reports) and all(each.is_steady for each in statuses.values())
        self._streak = self._streak + 1 if is_steady else 0
        needed = MIN_STREAK if self._num_completed >= MIN_STREAK else min(2 * self._min_streak, MAX_STREAK)
        hosts = {each.host: slot for slot, each in sorted(statuses.items(), reverse=True)}
        if self._streak >= needed and len(hosts) <= (MAX_SLOW_HOSTS if is_slow else MAX_HOSTS):
            self._streak = 0
            self._min_streak = needed
            lease = Lease(first.position, {slot: hosts[each.host] for slot, each in statuses.items()})
            for peer in statuses:
                self._send(peer, lease)

    def begin(self, lease: Lease, now: float) -> None:
        """Accept a lease. Copies of reports, and even its end, can have arrived before it."""
        self.end(now)
        self.terms = lease
        self.is_active = True
        self._node_leaders = sorted({*lease.node_leaders.values()})
        self.leader = self._node_leaders[0]
        self._pending = {position: each for position, each in self._pending.items() if position > lease.start}
        self._completed = lease.start
        self._num_completed = 0
        self._ran_at = now
        if lease.start in self._ended.values():
            self.end(now)

    def send(self, leader: int, report: ShardReport) -> None:
        """Send this peer's report to the leader and, during a lease, to the other node leaders. These can't plan a large all-reduce."""
        self._send(leader, report)
        if self.is_active and len(self._node_leaders) > 1 and 4 * report.size <= SMALL_BYTES:
            self.in_doubt = report.position
            copy = report._replace(is_copy=True)
            for peer in self._node_leaders[1:]:
                self._send(peer, copy)

    def add(self, peer: int, report: ShardReport, now: float) -> dict[int, ShardReport] | None:
        """Handle any peer's report. If that commits an entry, return all its reports."""
        position = report.position
        is_expected = peer in self.terms.node_leaders and report.is_copy != (self._slot == self.leader)
        if not is_expected or not report.shard_sizes or position <= self._completed:
            self.end(now)
        self._notice_pause(now)
        if not (self.is_active or report.is_copy):
            self.for_leader.append((peer, report, now))
            return None
        arrivals = self._pending.setdefault(position, {})
        arrivals[peer] = report, now
        if not self.is_active:
            self._pending = dict(sorted(self._pending.items())[-MAX_PENDING:])
        elif len(self._pending) > 1 and self._has_skipped():
            self.end(now)
        elif arrivals.keys() == self.terms.node_leaders.keys():
            return self._complete(position, now)
        return None

    def _has_skipped(self) -> bool:
        """Return whether a peer went past an incomplete entry without a report for it."""
        first, second, *more = sorted(self._pending)
        return bool(more or self._pending[second].keys() - self._pending[first].keys())

    def _complete(self, position: Position, now: float) -> dict[int, ShardReport] | None:
        """Commit the entry for this host if all reports match, and return them."""
        reports = {peer: report for peer, (report, _) in self._pending[position].items()}
        if not is_unanimous(reports):
            self.end(now)
            return None
        self._completed = position
        self._num_completed += 1
        first = reports[self.leader]
        if 4 * first.size > SMALL_BYTES:
            self._hand_over(position)
            return None
        del self._pending[position]
        entry = merge_unanimous(reports)
        self._last_entry = encode(entry)
        result = NewEntry(None, None, self._last_entry, entry.gap)
        for peer, node_leader in self.terms.node_leaders.items():
            if node_leader == self._slot:
                self._send(peer, result)
        return reports

    def _hand_over(self, position: Position) -> None:
        arrivals = self._pending.pop(position)
        self.for_leader += [(peer, report, at) for peer, (report, at) in arrivals.items() if not report.is_copy]

    # the end

    def check(self, statuses: Mapping[int, PeerStatus], now: float) -> float:
        """End the lease if a peer is new, lost, late or no longer steady. Return when to call this again."""
        self._notice_pause(now)
        if self.is_active:
            deadline = min(map(self._deadline, self._pending), default=math.inf)
            is_steady = self._slot != self.leader or all(each.is_steady for each in statuses.values())
            if now < deadline and is_steady and statuses.keys() == self.terms.node_leaders.keys():
                return deadline
            self.end(now)
        return self._answers_due_at if self.awaits_answers(now) else math.inf

    def _deadline(self, position: Position) -> float:
        reports, times = zip(*self._pending[position].values(), strict=True)
        grace = max(GRACE * max(each.seconds for each in reports), MIN_GRACE_SECONDS)
        return float(min(times) + grace + self.round_trip)

    def _notice_pause(self, now: float) -> None:
        """End the lease if the other hosts may have stopped waiting for this one."""
        if now > self._ran_at + ANSWER_SECONDS and len(self._node_leaders) > 1:
            self.end(now)
        self._ran_at = now

    def end(self, now: float) -> None:
        """Stop committing entries, and tell the other peers."""
        if not self.is_active:
            return
        self.is_active = False
        self._ended_at = now
        self._ended[self._slot] = self.terms.start
        for position in sorted(self._pending):
            self._hand_over(position)
        message = LeaseEnd(self.terms.start, self._last_entry)
        self._last_entry = b""
        for peer in self.terms.node_leaders if self._slot in self._node_leaders else self._node_leaders:
            if peer != self._slot:
                self._send(peer, message)

    def end_for_plan(self, now: float) -> None:
        """End the lease because of a new plan. A single host waits for no answers, so its next lease needs no backoff."""
        if self.is_active and len(self._node_leaders) == 1:
            self._num_completed = MIN_STREAK
            self._streak = MIN_STREAK - PLAN_STREAK
        self.end(now)

    def record_end(self, peer: int, start: Position, now: float) -> None:
        """Handle another peer's `LeaseEnd`."""
        self._ended[peer] = start
        if start == self.terms.start:
            self.end(now)

    def settle(self, position: Position) -> None:
        """Record that the outcomes up to this position are known."""
        if self.in_doubt is not None and self.in_doubt <= position:
            self.in_doubt = None

    def unconfirmed(self) -> set[int]:
        """Return the peers that may have used an entry that this peer lacks."""
        if self.in_doubt is None:
            return set()
        start, node_leaders = self.terms
        return {peer for peer, node_leader in node_leaders.items() if self._ended.get(node_leader) != start}

    @property
    def _answers_due_at(self) -> float:
        return self._ended_at + ANSWER_SECONDS + 2 * self.round_trip

    def awaits_answers(self, now: float) -> bool:
        """Return whether the lease has ended, but no leader may decide the position in doubt yet."""
        return not self.is_active and now < self._answers_due_at and bool(self.unconfirmed())
