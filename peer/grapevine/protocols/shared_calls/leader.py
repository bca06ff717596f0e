"""The leader commits the log entries of sharded passes and all-reduces, and publishes the sharding plan.

The live peer with the lowest id leads. Failover needs no handover: peers resend their pending shards, and their statuses contain all
measurements.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from grapevine.allreduce.decision import Close
from grapevine.balancing.links import MIN_PROBED, MIN_ROUNDED, is_bottleneck
from grapevine.protocols.shared_calls.agreement import Agreement
from grapevine.protocols.shared_calls.exchange import GRACE, Exchange
from grapevine.protocols.shared_calls.messages import (
    SMALL_BYTES,
    START,
    Entry,
    Heal,
    Message,
    Notice,
    Plan,
    Position,
    Result,
    Shards,
    Status,
    Whole,
    encode,
)
from grapevine.protocols.shared_calls.planning import History, Network, make_plan
from grapevine.protocols.shared_calls.probing import Probing
from grapevine.protocols.shared_calls.routes import group_obstacle, make_route

#: How long the first training pass waits for the minimum number of peers.
START_SECONDS: Final = 120.0
#: The assumed duration of a shard whose call signature has not been timed yet.
FIRST_SECONDS: Final = 10.0
JOIN_SECONDS: Final = 2.0
#: A straggler gets no shards during a backoff. The backoff doubles up to the maximum, and is reset once the peer is punctual for that long.
MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.25, 30.0
ROUNDED: Final = "a link is slow, so gradients are quantized to int8; --full-precision disables this"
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


class Options(NamedTuple):
    """The user's options that affect the leader.

    Attributes:
        min_machines: How many peers must reach the first training pass before training starts.
        may_round: Whether gradients may be quantized to int8.
    """

    min_machines: int = 1
    may_round: bool = True


class _Standing:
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
        self.paused_until, self.on_time = now + self.pause, ()


class Leader:
    """Turns the peers' shards into log entries, and plans which forward passes to shard.

    In all methods, `statuses` covers the live peers, including this one.

    Args:
        slot: This peer's id.
        options: The user's options.
        send: Sends a message to a peer, which can be this one.
    """

    def __init__(self, slot: int, options: Options, send: Callable[[int, Message], object]) -> None:
        self.options = options
        self.plan = Plan()
        self._history = History()
        self._agreement = Agreement()
        self._slot = slot
        self._send = send
        self._open: dict[Position, Exchange] = {}
        self._decided: deque[tuple[Position, float]] = deque(maxlen=MAX_OPEN)
        self._standings: dict[int, _Standing] = {}
        self._usual: dict[tuple[int, bool], float] = {}  # as in `Exchange`, by the kind and by whether it is a sum
        self._probing = Probing()
        self._serial = 0
        self._owners: set[int] = set()  # the peers that contributed to a large all-reduce so far
        self._planned_at, self._began_at = -math.inf, math.inf
        self._announced: set[str] = set()

    def add(self, machine: int, shards: Shards, now: float) -> None:
        """Record a peer's report. Call `proceed` afterwards."""
        self._serial = max(self._serial, min(shards.serial, MAX_SERIAL))
        if any(shards.position == position for position, _ in self._decided):
            return
        if shards.position not in self._open and len(self._open) < MAX_OPEN:
            usual = self._usual.get((shards.kind, bool(shards.size)), FIRST_SECONDS)
            self._open[shards.position] = Exchange(usual, now)
        for position, exchange in self._open.items():
            if position == shards.position:
                exchange.add(machine, shards, now)

    def follow(self, plan: Plan) -> None:
        """Adopt the current leader's plan while this peer is a follower."""
        self.plan = plan
        self._agreement.keep(())

    def probe(self, machine: int, waited: float, now: float) -> None:
        """Record a completed link probe, and request the next one."""
        self._probing.add(machine, waited, now)
        self._measure(now)

    def _measure(self, now: float) -> None:
        if (request := self._probing.request(now)) is not None:
            self._send(*request)

    def forget(self, machine: int) -> None:
        """Forget a disconnected peer, because its id can be reused."""
        self._standings.pop(machine, None)
        self._probing.forget(machine)
        self._owners.discard(machine)

    def proceed(self, statuses: Mapping[int, Status], now: float) -> float:
        """Commit all entries that are ready. Return the time by which this method must be called again."""
        return min((self._proceed(position, statuses, now) for position in sorted(self._open)), default=math.inf)

    def _proceed(self, position: Position, statuses: Mapping[int, Status], now: float) -> float:
        """Advance one pending entry: wait for peers, reassign shards, or commit it. Return its next deadline."""
        exchange = self._open[position]
        able = {slot for slot, status in statuses.items() if status.position <= position and not status.has_ended}
        # A peer that ran out of memory in this pass waits for the entry, so waiting for that peer would deadlock.
        waiters = {slot for slot in able if statuses[slot].lacks_memory and statuses[slot].position == position}
        able -= waiters - exchange.received.keys()
        for machine in exchange.received.keys() - able:
            exchange.give_up(machine)
            exchange.received.pop(machine, None)
        if not exchange.received:
            del self._open[position]
            return math.inf
        if (whole := self._agreement.veto(exchange.received, statuses)) is not None:
            return self._leave_whole(whole)
        lacks_machines = position == START and len(exchange.received) < self.options.min_machines
        if lacks_machines and now < exchange.opened_at + START_SECONDS:
            return exchange.opened_at + START_SECONDS
        if (_essential(statuses) & able) - exchange.received.keys():
            # No deadline is needed: a hold expires by itself, and secondary peers are useless without their primary.
            return math.inf
        joining = self._agreement.awaited(exchange.received, statuses)
        deadlines = {
            machine: exchange.deadline(machine, self._extra(machine, statuses[machine], machine in joining))
            for machine in (exchange.awaited() | joining) & able
            if (statuses[machine].is_exact and not statuses[machine].is_resting) or machine in exchange.received
        }
        waiting = {machine: deadline for machine, deadline in deadlines.items() if now < deadline}
        if waiting:
            return min(waiting.values())
        if (whole := self._agreement.conclude(exchange.received, statuses, self.plan)) is not None:
            return self._leave_whole(whole)
        for machine in exchange.awaited():
            exchange.give_up(machine)
        requests = list(exchange.assign(statuses, now))
        exchange.was_delayed |= bool(deadlines or requests)
        if exchange.is_streamed and (requests or not self._is_usual(exchange)):
            self._decline(position, statuses, now)
            return math.inf
        for machine, request in requests:
            self._send(machine, request)
        if requests:
            return min(exchange.deadline(machine, 0.0) for machine, _ in requests)
        del self._open[position]
        if exchange.received:
            self._decide(exchange, statuses, now)
        return math.inf

    def _leave_whole(self, whole: Whole) -> float:
        """Make the peers replicate a forward pass. No entry is committed, because each peer logs a replicated pass itself."""
        for machine in self._open.pop(whole.position).received:
            self._send(machine, whole)
        return math.inf

    def _is_usual(self, exchange: Exchange) -> bool:
        """Return whether all contributors took part in a large all-reduce before. Only then are their timeouts calibrated."""
        return {machine for machine, each in exchange.received.items() if each.shards} <= self._owners

    def _decline(self, position: Position, statuses: Mapping[int, Status], now: float) -> None:
        """Cancel a streamed all-reduce by committing an empty entry.

        The peers then retry with complete vectors, which allows missing shards to be reassigned.
        """
        del self._open[position]
        self._decided.append((position, now))
        result = Result(None, None, encode(Entry(position, "")))
        for machine in statuses:
            self._send(machine, result)

    def _extra(self, machine: int, status: Status, is_new: bool) -> float:
        """Return a peer's deadline extension, for its network latency and for catching up if it just joined."""
        is_new |= not self._standing(machine).on_time or (self._decided[-1][0] if self._decided else ()) <= START
        return 2 * status.delay + (JOIN_SECONDS + 2 * status.lag if is_new else 0.0)

    def _standing(self, machine: int) -> _Standing:
        return self._standings.setdefault(machine, _Standing())

    def _decide(self, exchange: Exchange, statuses: Mapping[int, Status], now: float) -> None:
        """Build the entry from the collected shards, penalize stragglers, and broadcast the entry."""
        entry = exchange.entry(
            now - (self._decided[-1][1] if self.plan.teams and self._decided else exchange.opened_at)
        )
        last = self._decided[-1][0] if self._decided else None
        have_met = all(self._standing(machine).on_time == last for machine in exchange.received)
        self._decided.append((entry.position, now))
        for machine in exchange.received:
            self._standing(machine).on_time = entry.position
        # Two groups of absent peers keep their shards. A peer that replicated this pass is ahead, and waits at its next one. A peer that is
        # out of memory could not compute the replicated passes of a plan that excludes it.
        behind = {
            slot for slot, status in statuses.items() if status.position <= entry.position and not status.lacks_memory
        }
        for machine in (exchange.late | exchange.faulty) & behind:
            self._standing(machine).miss(now)
        for machine in exchange.faulty:
            self._announce(
                f"peer {machine} computed NaN where another peer did not, so its shard was recomputed", statuses
            )
        close = None
        if entry.sources:
            used = exchange.received[next(iter(entry.sources.values()))]
            key = used.kind, entry.is_sum
            self._usual[key] = max(exchange.seconds, 0.8 * self._usual.get(key, 0.0))
            if 4 * used.size > SMALL_BYTES:
                close = self._close(entry, exchange, statuses)
                if obstacle := group_obstacle(close, exchange.received):
                    self._announce(f"--trusted-network has no effect, because {obstacle}", statuses)
            if exchange.has_dissent:
                self._send(min(entry.sources.values()), Heal(entry.position))
        is_steady = have_met and not (exchange.late or exchange.was_delayed)
        busy = max(each.busy for each in exchange.received.values()) if is_steady else None
        result = Result(close, close and make_route(close, statuses, exchange.received), encode(entry), busy)
        # The order matters. A straggler must get this entry before a plan that stops sharding the pass. The other peers need that plan
        # before they continue to their next pass.
        for machine in sorted(statuses.keys() - exchange.received.keys()):
            self._send(machine, result)
        if exchange.late or exchange.faulty:
            self.make_plan(statuses, now)
        for machine in sorted(exchange.received):
            self._send(machine, result)

    def _close(self, entry: Entry, exchange: Exchange, statuses: Mapping[int, Status]) -> Close:
        """Choose the participants, the wire format and the grace period for the all-reduce of a large vector."""
        self._serial = (self._serial // NUM_LEADERS + 1) * NUM_LEADERS + self._slot % NUM_LEADERS
        weights = {machine: float(machine in entry.sources.values()) for machine in sorted(exchange.received)}
        wanting = (slot for slot, each in statuses.items() if (each.is_exact or each.is_copying) and not each.has_ended)
        used = [exchange.received[machine] for machine in entry.sources.values()]
        first, rate = used[0], self._probing.rate(statuses)
        is_slow = first.size >= MIN_ROUNDED and is_bottleneck(4 * first.size / rate, exchange.seconds)
        rounds = is_slow and self.options.may_round and all(each.may_round and each.is_finite for each in used)
        if rounds and not first.are_factors:
            self._announce(ROUNDED, statuses)
        self._owners.update(entry.sources.values())
        return Close(
            self._serial,
            0,
            weights,
            tuple(sorted(set(wanting) - weights.keys())),
            (first.size, first.num_exact),
            "factors" if first.are_factors else "int8" if rounds else "bf16" if first.is_half else "fp32",
            str(first.kind),
            (GRACE if first.is_streamed else 0.3) * exchange.seconds,
        )

    def _announce(self, sentence: str, statuses: Mapping[int, Status]) -> None:
        """Make all peers print a message, unless it was printed before."""
        if sentence not in self._announced:
            self._announced.add(sentence)
            for machine in statuses:
                self._send(machine, Notice(sentence))

    # the plan

    def make_plan(self, statuses: Mapping[int, Status], now: float) -> None:
        """Compute the sharding plan, and broadcast it if it changed or is due to be repeated."""
        running = {slot: status for slot, status in statuses.items() if not status.has_ended}
        largest = max(
            (max(cost.gradient_bytes, cost.result_bytes) for each in running.values() for cost in each.costs.values()),
            default=0.0,
        )
        firsts = {status.host: slot for slot, status in sorted(running.items(), reverse=True)}
        if largest >= MIN_PROBED:
            self._probing.watch(slot for host, slot in firsts.items() if host != statuses[self._slot].host)
            self._measure(now)
        # In an all-reduce among n hosts, each sends 2 (n - 1) / n vectors.
        rate = self._probing.rate(running) / max(2 - 2 / max(len(firsts), 1), 1.0)
        rounded = rate * (4 if self.options.may_round and largest >= 4 * MIN_ROUNDED else 1)
        network = Network({slot: status.delay for slot, status in running.items()}, rate, rounded)
        ready = [
            slot
            for slot, status in running.items()
            if self._is_ready(slot, status, now) and not self._probing.is_pending(firsts[status.host])
        ]
        plan = make_plan(running, ready, network, self.plan, self._history)
        position = max((status.position for status in statuses.values()), default=())
        self._began_at = min(self._began_at, now if position > START else math.inf)
        if position < (FEW_CALLS if now > self._began_at + FEW_SECONDS else FIRST_CALLS,):
            plan = plan._replace(is_worth=True)
        self._agreement.keep(plan.teams)
        if plan != self.plan:
            for machine in {slot for team in self.plan.teams.values() for slot in team} if not plan.teams else ():
                self._standing(machine).on_time = ()
        if plan != self.plan or now >= self._planned_at + PLAN_SECONDS:
            self.plan, self._planned_at = plan, now
            for machine in statuses:
                self._send(machine, plan)

    def _is_ready(self, machine: int, status: Status, now: float) -> bool:
        """Return whether a peer can be given shards. If others are already sharding, it must first report in time without a shard."""
        standing = self._standing(machine)
        if not status.position or status.is_resting or now < standing.paused_until:
            return False
        is_sharing = (
            bool(self.plan.teams and self._decided)
            and now < self._decided[-1][1] + 2 * max(self._usual.values(), default=0) + 1
        )
        if status.holds or not status.is_exact:
            return status.holds
        is_in_team = status.is_near and any(machine in team for team in self.plan.teams.values())
        is_recent = bool(self._decided) and standing.on_time >= self._decided[max(len(self._decided) - 3, 0)][0]
        return is_in_team or (is_recent if is_sharing else status.is_near)


def _essential(statuses: Mapping[int, Status]) -> set[int]:
    """Return the peers that every entry waits for.

    These are the peers that requested a hold for a state transfer, and the primary peer if there is only one, since the user sees only its
    output.
    """
    seen = {slot for slot, status in statuses.items() if not status.is_secondary}
    return {
        slot
        for slot, status in statuses.items()
        if (status.holds and not status.is_resting) or (seen == {slot} and status.is_exact)
    }
