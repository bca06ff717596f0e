"""The leader of a cluster: the peer that decides which gradients a step contains.

It waits until all peers have sent their gradients, or until a deadline (`Stragglers`). It does not wait for a straggler again before that
peer has caught up, unless it is a site that works. A peer that joins gets the state of another one directly after a step.

Small gradients are sent to the leader, which sends back the mean gradient.
Large ones are all-reduced directly between the peers (`AllReducePlan`).

    STARTING --> COLLECTING <--> REDUCING        each of them <--> PAUSED

Each event is recorded first. Then the step function of the current `Phase` runs. The leader's records are in leading/.
"""

from collections.abc import Collection
from enum import Enum, auto
from typing import Final, NamedTuple

from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan
from grapevine.shared_batch.leading.deadlines import Deadlines
from grapevine.shared_batch.leading.history import History
from grapevine.shared_batch.leading.open_step import OpenStep
from grapevine.shared_batch.leading.planner import Planner
from grapevine.shared_batch.leading.roster import Roster
from grapevine.shared_batch.messages import (
    Beat,
    Done,
    Gone,
    Gradient,
    Have,
    Join,
    Message,
    Origin,
    Plan,
    Probe,
    Welcome,
)
from grapevine.shared_batch.rules import Rules

#: A new leader waits this many seconds until the peers of the last step have joined it.
REJOIN_SECONDS: Final = 1.0
#: Gradients of at most this many bytes are sent to the leader. Larger ones are sent directly between all peers.
SMALL_BYTES: Final = 1 << 17
#: The corresponding limit if all peers are on one host, where the number of messages matters more than the bytes through the leader.
LOCAL_BYTES: Final = 1 << 18
#: The leader sends a heartbeat if a step takes longer than this.
BEAT_SECONDS: Final = 0.15
#: Each leader has this many attempt numbers for the all-reduces of a step.
ATTEMPTS_OF_LEADER: Final = 16
#: How long the first step waits until enough peers have joined.
START_SECONDS: Final = 120.0
#: How long a leader that has met another one waits for its answer.
RIVAL_SECONDS: Final = 1.0


class Phase(Enum):
    """What the leader waits for."""

    STARTING = auto()  # enough peers for the first step
    COLLECTING = auto()  # the gradients of the open step
    REDUCING = auto()  # the reports of an all-reduce
    PAUSED = auto()  # the answer of another leader; the former phase continues after it


class Start(NamedTuple):
    """The conditions for a leader's first step.

    Attributes:
        min_peers: How many peers must have joined before the first step.
        can_donate: Whether the leader's loop can send its state before this step. It can't while it waits for the result.
    """

    min_peers: int
    can_donate: bool


class Leader:
    """Coordinates the training steps of a cluster. It runs on the peer `slot`.

    Args:
        term: The election term, which increases with each new leader.
        origin: The model state before the open step.
        min_peers: How many peers must join before the first step.
        can_donate: Whether the leader's loop can send its state before that step.

    Attributes:
        outbox: The messages to send, each with its receiver.
        is_away: Whether the local loop is training alone, bypassing the leader. Other peers must not join then.
    """

    def __init__(
        self,
        slot: int,
        term: int,
        origin: Origin,
        now: float,
        min_peers: int = 1,
        *,
        rules: Rules | None = None,
        can_donate: bool = True,
    ) -> None:
        self.slot = slot
        self._rules = rules = rules or Rules()
        self.outbox: list[tuple[int, Message]] = []
        self.history = History(slot, term, origin, now)
        self.roster = Roster(slot, rules, self._send)
        self.planner = Planner(rules, self.roster, self.history)
        self.is_away = False
        self._deadlines = Deadlines(slot, rules, self.roster, self.history, self.planner)
        self._start = Start(min_peers, can_donate) if origin.step <= 0 or origin.leader < 0 else None
        self._open = OpenStep(now)
        self._paused_until: float | None = None
        self._elected_at = now
        self._beat_at = now + BEAT_SECONDS

    @property
    def phase(self) -> Phase:
        if self._paused_until is not None:
            return Phase.PAUSED
        if self._start is not None:
            return Phase.STARTING
        return Phase.COLLECTING if self._open.all_reduce is None else Phase.REDUCING

    @property
    def origin(self) -> Origin:
        return self.history.origin

    @property
    def has_resigned(self) -> bool:
        """Whether this peer goes idle after the last step, so that another one leads."""
        plan = None if self.history.last is None else self.history.last.plan
        return plan is not None and self.slot in plan.resting

    def take_messages(self) -> list[tuple[int, Message]]:
        messages, self.outbox = self.outbox, []
        return messages

    def _send(self, slot: int, message: Message) -> None:
        self.outbox.append((slot, message))

    # events of this peer

    def inherit(self, plan: Plan, links: set[int], expected: set[int]) -> None:
        """Take over from the previous leader.

        Args:
            expected: The peers of its last step, which still have to join this leader.
        """
        self.planner.inherit(plan, links)
        self.roster.expected.update(expected)

    def start_with(self, min_peers: int) -> None:
        if self._start is not None:
            self._start = self._start._replace(min_peers=min_peers)

    def go_away(self) -> bool:
        """Let the local loop train alone, bypassing the leader, unless another peer is active or waiting. Return whether it may."""
        is_alone = self.roster.peers.keys() == {self.slot} and not self.roster.pending and self.origin.step > 0
        self.is_away |= is_alone
        return is_alone

    def come_back(self, num_steps: int) -> None:
        """Record that this peer ran this many steps alone."""
        self.is_away = False
        self.history.add_unseen(num_steps)

    def pause(self, now: float) -> None:
        """Stop completing steps until `resume` or a timeout, because a second leader was discovered."""
        self._paused_until = now + RIVAL_SECONDS

    def resume(self, now: float) -> None:
        self._paused_until = None
        self._step(now)

    def tick(self, now: float) -> None:
        """Do what is due at this time."""
        if self._paused_until is not None and now >= self._paused_until:
            self._paused_until = None
        if now >= self._beat_at + BEAT_SECONDS:  # this process was suspended, so heartbeats may wait in its sockets
            for slot in self.roster.peers:
                self.roster.heard(slot, now)
        if self._rules.stragglers == "sites" and not self._rules.is_hung():
            self.roster.await_again(self.slot)
        if now >= self._elected_at + REJOIN_SECONDS:
            self.roster.expected.clear()
        self._step(now)
        if now >= self._beat_at:
            self._beat_at = now + BEAT_SECONDS
            self.outbox += [(slot, Beat()) for slot in self.roster.peers if slot != self.slot]

    def next_at(self) -> float:
        """Return when `tick` must be called at the latest."""
        match self.phase:
            case Phase.PAUSED:
                deadline = self._paused_until
            case Phase.STARTING:
                deadline = self._elected_at + START_SECONDS
            case Phase.COLLECTING:
                deadline = self._deadlines.of(self._open)
            case Phase.REDUCING:
                assert self._open.all_reduce is not None
                deadline = self._open.all_reduce.until
        return self._beat_at if deadline is None else min(deadline, self._beat_at)

    # events of any peer

    def probe(self, slot: int, probe: Probe, now: float) -> None:
        self.roster.resting.links.add(slot, 0 if probe.vector is None else probe.vector.nbytes, probe.num_left, now)

    def beat(self, slot: int, beat: Beat, now: float) -> None:
        """Handle a heartbeat. The steps wait for a site that has missed some, because a slow one would never catch up."""
        if beat.is_copying:
            self.roster.holds.extend(slot, self.history.usual_seconds, now)
        if self._rules.stragglers == "sites":
            self.roster.await_again(slot)

    def join(self, slot: int, join: Join, now: float) -> None:
        """Handle a peer that wants to participate."""
        roster, resting, history, all_reduce = self.roster, self.roster.resting, self.history, self._open.all_reduce
        roster.join(slot, join)
        if all_reduce is not None and slot in all_reduce.close.weights.keys() - all_reduce.have:
            self._repeat(slot, now)  # it left briefly, and will not report its all-reduce
        if self._rules.stragglers == "redo" and self._open.all_reduce is None:
            self._open.remove(slot)  # it sends this gradient again, and must not change it meanwhile
        self._open.backups.forget(slot)
        cannot_follow = join.waits and roster.holds.is_too_soon(slot, now) and resting.is_allowed({slot})
        if self._start is not None:
            roster.pending[slot] = join
        elif self._is_checkpoint(join.origin, self.origin.step + 1):
            self._admit(slot, join)
        elif cannot_follow or resting.is_useless(slot, join, history.durations, history.num_steps):
            resting.send_away(slot, join)
        else:
            self._admit(slot, join)
        self._step(now)

    def leave(self, slot: int, now: float) -> None:
        """Handle a peer that was lost or has left."""
        self.roster.leave(slot)
        if self._open.all_reduce is None:
            self._open.remove(slot)
        elif slot in self._open.all_reduce.close.weights:
            self._repeat(slot, now)
        self._open.backups.forget(slot)
        self._step(now)

    def release(self, slot: int, links: Collection[int], now: float) -> None:
        """Let a peer leave whose script has ended before the others.

        Args:
            links: The connected peers.
        """
        self.outbox += [(each, Gone(slot)) for each in (*links, self.slot)]
        self.leave(slot, now)

    def add(self, slot: int, gradient: Gradient, now: float) -> None:
        """Handle the gradient of a peer. It is dropped if its step is over."""
        step, peer = self._open, self.roster.peers.get(slot)
        if peer is None:
            return
        is_late = gradient.step != self.origin.step or step.all_reduce is not None
        is_again, own = slot in step.backups.claims, gradient
        if self._rules.stragglers == "redo" and not is_late:
            gradient = step.backups.admit(slot, own, step.gradients)
        elif self._rules.stragglers == "redo" and gradient.step == self.origin.step and slot not in step.gradients:
            step.backups.unused[slot] = gradient
        if not is_again:
            self.planner.measure(step, slot, own, now, is_late=is_late or gradient is not own)
        if is_late:
            peer.missed = min(peer.missed, self.origin.step - gradient.step)
            self.roster.resting.count_late(slot)
            return
        dissenters = step.dissenters(slot, gradient)
        counts = not dissenters or step.is_most_advanced(gradient)
        for wrong in dissenters:
            self.roster.drop(wrong)
            step.remove(wrong)
            step.refused.add(wrong)
        if counts:
            peer.is_awaited, peer.missed = True, 0
            self.roster.holds.arrived(slot, step.opened_at, now)
            step.add(slot, gradient, now)
        self._step(now)

    def have(self, slot: int, have: Have, now: float) -> None:
        """Handle a peer's report that its all-reduce completed or failed."""
        all_reduce = self._open.all_reduce
        if all_reduce is None or (have.step, have.attempt) != (all_reduce.close.step, all_reduce.close.attempt):
            return
        if have.lost is None:
            all_reduce.add(slot, self._deadlines.grace(), now)
        else:
            self._repeat(have.lost, now)
        self._step(now)

    # one step function for each phase

    def _step(self, now: float) -> None:
        match self.phase:
            case Phase.STARTING:
                self._step_starting(now)
            case Phase.COLLECTING:
                self._step_collecting(now)
            case Phase.REDUCING:
                self._step_reducing(now)
            case Phase.PAUSED:
                pass

    def _step_starting(self, now: float) -> None:
        """Open the first step if enough peers have joined. Those with another model copy that of this peer."""
        start, roster = self._start, self.roster
        assert start is not None
        is_enough = len(roster.pending) >= start.min_peers or now >= self._elected_at + START_SECONDS
        if self.slot not in roster.pending or not is_enough:
            return
        self._start, self._open = None, OpenStep(now)
        if self._resume(self.origin.step) or not (team := roster.take_first_team()):
            return
        others = tuple(slot for slot, join in team.items() if join.origin != self.origin and slot != self.slot)
        for slot, join in team.items():
            self.planner.expect(slot, join)
        if not start.can_donate:
            roster.pending.update({slot: team.pop(slot) for slot in others})
        self.planner.divide_equally(team)
        for slot in team:
            roster.add(slot, is_awaited=True)
            donor = self.slot if slot in others else None
            self._send(slot, Welcome(self.origin, donor, self.planner.plan, others if slot == self.slot else ()))

    def _step_collecting(self, now: float) -> None:
        """Close the step if its gradients have arrived, or at its deadline."""
        if not self.is_away and self._resume(self.origin.step + 1):
            self._open = OpenStep(now)
        step = self._open
        step.restore_unused()
        if self.roster.lacks_state:
            self._go_back()
        elif step.gradients:
            step.note_half(len(self.roster.awaited), now)
            if self._deadlines.is_due(step, now):
                self.roster.holds.end_all(step.opened_at, now)
                self._close(now)

    def _step_reducing(self, now: float) -> None:
        """Finish the step if the peers have the all-reduce result, or at the deadline."""
        all_reduce = self._open.all_reduce
        assert all_reduce is not None
        if self.roster.lacks_state:
            self._go_back()
        elif all_reduce.is_over(now):
            self.planner.measure_all_reduce(self._open, all_reduce, now)
            self._finish(None, now)

    # checkpoints of scripts

    def _is_checkpoint(self, origin: Origin | None, min_step: int = 1) -> bool:
        """Return whether a state comes from a checkpoint of at least this step. Such a state has steps, but no leader."""
        return (
            self._rules.stragglers == "wait"
            and origin is not None
            and origin.leader < 0
            and origin.step >= max(min_step, 1)
        )

    def _has_checkpoint(self, min_step: int) -> bool:
        return any(self._is_checkpoint(join.origin, min_step) for join in self.roster.pending.values())

    def _resume(self, min_step: int) -> bool:
        """Continue from the newest checkpoint of the waiting peers, if it has at least this step. Return whether there is one.

        The peers that lack it copy the state after the next step."""
        roster = self.roster
        if not self._has_checkpoint(min_step):
            return False
        self.history.jump_to(max(join.origin or Origin() for join in roster.pending.values()))
        for slot in list(roster.peers):
            roster.drop(slot)
        team = [slot for slot, join in roster.pending.items() if join.origin == self.origin]
        self.planner.divide_equally(team)
        for slot in team:
            self.planner.expect(slot, roster.pending.pop(slot))
            self._welcome(slot, self.origin)
        return True

    # peers that join after the start

    def _admit(self, slot: int, join: Join) -> None:
        """Welcome a peer that has the current state or the one before it. Any other one gets the state after a step."""
        self.planner.expect(slot, join)
        last = self.history.last
        # A refused peer would send the same gradient again, without end.
        if join.origin is None or self.is_away or slot in self._open.refused:
            self.roster.pending[slot] = join
        elif join.origin == self.origin:
            self._welcome(slot, self.origin)
        elif last is not None and last.before == join.origin and last.vector is not None and not join.waits:
            self._welcome(slot, join.origin)
            self._send(slot, last)
        else:
            self.roster.pending[slot] = join
            self.roster.stop_awaiting(slot)  # it sends no gradient before it has the state

    def _take_joining(self, kind: str) -> dict[int, Join]:
        """Return the peers that get the state after the open step. There are none if a newer checkpoint will replace that state."""
        if self._has_checkpoint(self.origin.step + 2):
            return {}
        is_in_step = any(each.about.last_kind for each in self._open.gradients.values())
        return self.roster.take_joining(kind, can_skip=self._rules.stragglers == "wait" and not is_in_step)

    def _welcome(self, slot: int, origin: Origin, donor: int | None = None) -> None:
        self.roster.add(slot, is_awaited=donor is None)
        self._send(slot, Welcome(origin, donor, self.planner.plan))

    def _go_back(self) -> None:
        """Roll back to the newest state that any peer has, because no peer has the current one."""
        slot, join = max(self.roster.pending.items(), key=lambda pair: (pair[1].origin or Origin(), -pair[0]))
        if join.origin is not None:
            self.history.jump_to(join.origin)
            del self.roster.pending[slot]
            self._welcome(slot, join.origin)

    # the end of a step

    def _close(self, now: float) -> None:
        """End the step with the gradients that have arrived, unless other peers must compute missing samples first."""
        step, roster = self._open, self.roster
        if self._rules.stragglers == "redo" and self._request_missing_rows(now):
            return
        if not self.history.is_in_step:
            roster.resting.count_delays(step.gradients)
        for slot in [slot for slot in roster.peers if slot not in step.gradients]:
            roster.miss(slot, self.planner.samples_of(slot), sum(self.history.durations))
        mean = step.mean()
        if mean is None and step.weights:
            self._begin_all_reduce(now)
        else:
            self._finish(mean, now)

    def _request_missing_rows(self, now: float) -> bool:
        """Ask the peers whose gradients have arrived for the samples that are missing. Return whether there are any."""
        step, roster = self._open, self.roster
        requests = step.backups.assign(step.gradients, roster.speeds.of(roster.peers), self._rules.min_samples, now)
        if not requests:
            return False
        for slot, peer in roster.peers.items():
            peer.is_awaited = slot in step.gradients
        for slot, redo in requests.items():
            step.remove(slot)
            self._send(slot, redo)
        return True

    def _begin_all_reduce(self, now: float) -> None:
        step = self._open
        # Another leader may have begun the same step, so each has its own range of attempt numbers.
        attempt = step.next_attempt(first=ATTEMPTS_OF_LEADER * (8 * self.history.term + self.slot % 8))
        weights = dict.fromkeys(sorted(step.gradients), 0.0) | step.weights
        receivers = tuple(slot for slot in self.roster.peers if slot not in weights)
        first = next(iter(step.gradients.values()))
        size, about = (first.num_elements, first.about.num_exact), first.about
        wire, grace = self.planner.wire.format(first.num_elements), self._deadlines.grace()
        close = AllReducePlan(
            self.origin.step, attempt, weights, receivers, size, wire, about.kind, grace, about.shapes
        )
        step.begin_all_reduce(close, now)
        self.outbox += [(slot, close) for slot in (*weights, *receivers)]

    def _repeat(self, lost: int, now: float) -> None:
        """Repeat the all-reduce of a large model without a peer that was lost."""
        step = self._open
        step.cancel_all_reduce()
        gradient = step.remove(lost)
        self.roster.stop_awaiting(lost)
        if self._rules.stragglers == "redo":
            if gradient is not None and lost in self.roster.peers:
                step.backups.unused[lost] = gradient
            if step.gradients and self._request_missing_rows(now):
                return
        if step.weights:
            self._begin_all_reduce(now)
        elif step.gradients:
            self._finish(None, now)

    def _finish(self, vector: Tensor | None, now: float) -> None:
        """Send the result of the step to all peers, and open the next step."""
        step, roster = self._open, self.roster
        plan = self.planner.next_plan(step, now)
        donor = self.slot if self.slot in step.gradients else min(step.gradients)
        kind = next(iter(step.gradients.values())).about.kind
        joining = self._take_joining(kind)
        attempt = 0 if step.all_reduce is None else step.all_reduce.close.attempt
        done = Done(self.origin, self.history.after(1), step.total(), plan, (), vector, attempt, kind)
        for slot in roster.peers:
            self._send(slot, done._replace(donates_to=tuple(joining)) if slot == donor else done)
        for slot in () if plan is None else plan.resting:
            roster.rest(slot)
        for slot, join in joining.items():
            self._welcome(slot, done.after, donor)
            roster.holds.begin(slot, join, roster.resting.link_seconds(slot, join), now)
        self.history.add(step, done, now)
        self._open, self._beat_at = OpenStep(now, donor if joining else None), now + BEAT_SECONDS
