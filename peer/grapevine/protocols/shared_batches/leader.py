"""The leader of a cluster: the machine that decides which gradients a step contains.

It waits until all machines have sent their gradients, or until a deadline (`Stragglers`). It does not wait for a straggler again before
that machine has caught up. A machine that joins gets the state of another one directly after a step.

Small models travel to the lead, which sends back the mean gradient. Large ones travel directly between the machines (`Close`).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from functools import partial
from statistics import median
from typing import Final, Literal, TypeAlias

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Sum, optimizer_of
from grapevine.allreduce.decision import Close, weighted_mean
from grapevine.balancing.planning import IMBALANCE, RETRY_COST, Speeds, Wire, imbalance
from grapevine.balancing.shards import Divisions, Part, divide
from grapevine.protocols.shared_batches.backups import Backups, backup_seconds
from grapevine.protocols.shared_batches.messages import (
    Beat,
    Done,
    Dropped,
    Gradient,
    Have,
    Join,
    Message,
    Origin,
    Plan,
    Probe,
    Refused,
    Welcome,
    lead_id,
)
from grapevine.protocols.shared_batches.resting import FIRST_STEPS, EndedStep, RestingMachines

#: What a step does about a straggler. `wait`: wait as long as its machine sends heartbeats; for scripts. `redo`: after a deadline, the
#: others compute its rows; for tasks with common data. `drop`: after a deadline, end without its rows; for peers with their own data.
Stragglers: TypeAlias = Literal["wait", "redo", "drop"]

#: With `wait`, a machine is left out if it has sent nothing for so many seconds.
NO_HEARTBEAT_SECONDS: Final = 1.0
#: A new leader waits so many seconds until the machines of the last step have joined it.
REJOIN_SECONDS: Final = 1.0
#: The usual duration of a step is the median of so many steps.
STEPS_OF_DURATION: Final = 9
#: Gradients of at most so many bytes travel to the lead. Larger ones travel directly between all machines.
SMALL_BYTES: Final = 1 << 17
#: The same between processes of one computer. There, the number of messages costs more than the bytes that pass through the lead.
LOCAL_BYTES: Final = 1 << 18
#: A machine may be late by this part of a usual step, and at least by so many seconds. The usual delay of its messages does not count.
GRACE: Final = 0.3
MIN_GRACE_SECONDS: Final = 0.02
#: In the first steps, the lead waits so many seconds for a late machine.
FIRST_SECONDS: Final = 30.0
#: A machine that saves its state for another one may be late by so many more seconds. Otherwise each new machine would change the result.
SAVE_SECONDS: Final = 5.0
#: If fewer than half of the gradients have arrived, the step ends after so many seconds, and the others get the parts of the lost machines.
IDLE_SECONDS: Final = 1.0
#: When one machine has the sum of a large model, the others may also be late by as long as the sum has taken, and by so many seconds. This
#: is about as long as they wait for each other. One whose exchange fails later has to copy the state.
HAVE_SECONDS: Final = 0.3
#: The lead sends a sign of life if a step takes longer than this.
BEAT_SECONDS: Final = 0.15
#: If a machine is behind by more steps, it gets no more results. It must copy the state when it returns.
MAX_MISSED: Final = 8
#: Each lead has so many numbers for its attempts to add up the gradients of a step.
ATTEMPTS_OF_LEAD: Final = 16
#: How long the first step waits until enough machines have joined.
START_SECONDS: Final = 120.0
#: A machine is refused if it could not join after so many steps, because it has another optimizer.
MAX_UNMATCHED: Final = 100
OTHER_MODEL: Final = "the other machines train a different model; run the same script on all machines"
#: How long a lead that has met another one waits for its answer.
RIVAL_SECONDS: Final = 1.0
#: How long a step waits for a machine that copies the state, if that machine could not follow before. On a slow link, it
#: also waits as long as so many gradients with 8 bits need: weights and two moments of float32, and a reserve.
HOLD_SECONDS: Final = 60.0
HOLD_GRADIENTS: Final = 24
#: The limit of this time, because the machine itself names the size of its gradient.
MAX_HOLD_SECONDS: Final = 600.0


class Machine:
    """What the lead knows about one machine. is_awaited: whether a step waits for its gradient. missed: how many steps it is
    behind. is_in_step: its next gradient is that of a further optimizer, and needs no computation. was_late: its last gradient with
    samples came too late. samples: how many its part had in the first step that it has missed.
    heard_at: when its last message arrived."""

    def __init__(self, *, is_awaited: bool) -> None:
        self.is_awaited = is_awaited
        self.missed = 0
        self.samples = self.heard_at = 0.0
        self.is_in_step = self.was_late = False


class Lead:
    """Decides about the steps of a cluster, on the machine `slot`.

    origin: the state of the model before the current step. term: the number of this lead; a new one has a greater number.
    min_machines: how many machines must have joined before the first step.
    resting: the machines that do not take part. For can_rest and short_seconds, see `RestingMachines`.
    outbox: the messages to send, each with the number of the machine. stragglers: the rule for late machines.
    expected: the machines that have made the last step with the former leader, and have not joined this one yet.
    is_away: whether the loop of this machine makes steps alone, which the lead does not see. Other machines must not join then.
    wire: chooses the format of large vectors. min_samples: as in `divide`.
    can_donate: whether the loop of this machine can send its state before the first step. It can't while it waits for this step."""

    def __init__(
        self,
        slot: int,
        term: int,
        origin: Origin,
        now: float,
        min_machines: int = 1,
        *,
        stragglers: Stragglers = "drop",
        can_rest: bool = True,
        short_seconds: float = 0.0,
    ) -> None:
        self.slot = slot
        self.term = term
        self.origin = origin
        self.plan: Plan | None = None
        self.outbox: list[tuple[int, Message]] = []
        self.machines: dict[int, Machine] = {}
        self.resting = RestingMachines(slot, self.machines, self._send, can_rest=can_rest, short_seconds=short_seconds)
        self.last: Done | None = None
        self.is_away = False
        self.can_donate = True
        self.min_samples = 1
        self.expected: set[int] = set()
        self._stragglers = stragglers
        self._id = lead_id(slot, now)
        self.min_machines = min_machines
        self._has_started = origin.step > 0
        self._started_at = self._opened_at = now
        self._before_at = now  # when the step before the present one was opened
        self._pending: dict[int, Join] = {}  # machines that need the state
        self._gradients: dict[int, Gradient] = {}
        self._first_at = now  # when the first gradient of the step arrived
        self._half_at: float | None = None  # when half of the awaited gradients had arrived
        self._backups = Backups()
        self._closing: Close | None = None
        self._attempt: int | None = None  # of the last all-reduce of this step
        self._have: set[int] = set()
        self._have_until = 0.0  # how long the step waits until all machines have the sum
        self._durations: deque[float] = deque(maxlen=STEPS_OF_DURATION)
        self._beat_at = now + BEAT_SECONDS
        self._num_steps = 0
        self._is_in_step = False  # as in `Machine`
        self._num_unseen = 0  # steps that the loop of this machine has made alone since the last one
        self._speeds = Speeds()
        self._divisions = Divisions[dict[int, Part]](IMBALANCE)
        self.wire = Wire()
        self._exchanging = 0.0  # how long the next exchange of a large vector takes; 0: unknown
        self._closed_at = now
        self._donor: int | None = None  # the machine that saves its state for others in this step
        self._held: dict[int, float] = {}  # machines for which the steps wait, and until when
        self._was_held: set[int] = set()  # machines for which steps have waited since their last gradient
        self._next_hold: dict[int, float] = {}  # from when on steps may wait for a machine again
        self._stopped_until: float | None = None
        self._unmatched: Counter[int] = Counter()  # after how many steps a machine could not join

    @property
    def is_alone(self) -> bool:
        """Whether only this machine takes part, and no other one waits."""
        return self._has_started and self.machines.keys() == {self.slot} and not self._pending and self.origin.step > 0

    @property
    def has_resigned(self) -> bool:
        """Whether this machine rests after the last step, so that another one leads."""
        plan = None if self.last is None else self.last.plan
        return plan is not None and self.slot in plan.resting

    def come_back(self, num_steps: int) -> None:
        """Handle that this machine has made so many steps alone."""
        self.is_away = False
        self._num_unseen = num_steps
        if num_steps:
            self.origin, self.last = Origin(self.origin.step + num_steps, self.term, self._id), None

    def stop(self, now: float) -> None:
        """End no step before `go_on`, or until some time has passed, because this lead has met another one."""
        self._stopped_until = now + RIVAL_SECONDS

    def go_on(self, now: float) -> None:
        """Make steps again after `stop`."""
        self._stopped_until = None
        self._proceed(now)

    def _send(self, slot: int, message: Message) -> None:
        self.outbox.append((slot, message))

    # events

    def heard(self, slot: int, now: float) -> None:
        """Record that any message of a machine has arrived."""
        if slot in self.machines:
            self.machines[slot].heard_at = now

    def probe(self, slot: int, probe: Probe, now: float) -> None:
        self.resting.links.add(slot, 0 if probe.vector is None else probe.vector.nbytes, probe.num_left, now)

    def join(self, slot: int, join: Join, now: float) -> None:
        """Handle a machine that wants to take part."""
        self._pending.pop(slot, None)
        self.expected.discard(slot)
        self.resting.join(slot, join)
        if self._closing is not None and slot in self._closing.weights.keys() - self._have:
            self._repeat(slot, now)  # it has left the cluster for a moment, and will not report its sum
        if self._stragglers == "redo" and self._closing is None:
            self._gradients.pop(slot, None)  # it sends this gradient again, and must not change it meanwhile
        self._backups.forget(slot)
        last = self.last
        cannot_follow = join.waits and now < self._next_hold.get(slot, now) and self.resting.is_allowed({slot})
        if cannot_follow or (
            self._has_started and self.resting.is_useless(slot, join, self._durations, self._num_steps)
        ):
            self.resting.send_away(slot, join)
            self._proceed(now)
            return
        if self._has_started:
            self._expect(slot, join)
        if not self._has_started or join.origin is None or self.is_away:
            self._pending[slot] = join
        elif join.origin == self.origin:
            self._add(slot, is_awaited=True)
            self._send(slot, Welcome(self.origin, None, self.plan))
        elif last is not None and last.before == join.origin and last.vector is not None and not join.waits:
            self._add(slot, is_awaited=True)
            self.outbox += [(slot, Welcome(join.origin, None, self.plan)), (slot, last)]
        else:
            self._pending[slot] = join
            if slot in self.machines:
                self.machines[slot].is_awaited = False  # it sends no gradient before it has the state
        self._proceed(now)

    def leave(self, slot: int, now: float) -> None:
        """Handle a machine that was lost or has left."""
        self._pending.pop(slot, None)
        self.expected.discard(slot)
        self._held.pop(slot, None)
        self._next_hold.pop(slot, None)
        self.resting.forget(slot)
        self._speeds.leave(slot)
        if self.machines.pop(slot, None) is not None:
            self.resting.measure_anew()
        if self._closing is not None and slot in self._closing.weights:
            self._repeat(slot, now)
        elif self._closing is None:
            self._gradients.pop(slot, None)
        self._backups.forget(slot)
        self._proceed(now)

    def add(self, slot: int, gradient: Gradient, now: float) -> None:
        """Handle the gradient of a machine. It is dropped if its step is over."""
        machine = self.machines.get(slot)
        if machine is None:
            return
        is_late = gradient.step != self.origin.step or self._closing is not None
        is_again, own = slot in self._backups.claims, gradient
        if self._stragglers == "redo" and not is_late:
            gradient = self._backups.admit(slot, own, self._gradients)
        elif self._stragglers == "redo" and gradient.step == self.origin.step and slot not in self._gradients:
            self._backups.unused[slot] = gradient
        if not is_again:
            self._measure(slot, own, now, is_late=is_late or gradient is not own)
        if is_late:
            machine.missed = min(machine.missed, self.origin.step - gradient.step)
            self.resting.count_late(slot)
            return
        if any(gradient.about.kind != other.about.kind for other in self._gradients.values()):
            # A loop has made another decision, for instance to freeze a layer. The one that has missed fewer steps is right.
            is_right = all(gradient.about.num_made > other.about.num_made for other in self._gradients.values())
            for wrong in list(self._gradients) if is_right else [slot]:
                self._send(wrong, Dropped())
                self.machines.pop(wrong, None)
                self._gradients.pop(wrong, None)
            if not is_right:
                self._proceed(now)
                return
        machine.is_awaited, machine.missed = True, 0
        self._end_hold(slot, now)
        self._was_held.discard(slot)
        self._first_at = now if not self._gradients else self._first_at
        self._gradients[slot] = gradient
        self._proceed(now)

    def have(self, slot: int, have: Have, now: float) -> None:
        """Handle the report of a machine that it has the sum of a large model, or that an exchange has failed."""
        closing = self._closing
        if closing is None or (have.step, have.attempt) != (closing.step, closing.attempt):
            return
        if have.lost is not None:
            self._repeat(have.lost, now)
            self._proceed(now)
            return
        if not self._have:
            self._have_until = now + max(now - self._closed_at, self._grace(), HAVE_SECONDS)
        self._have.add(slot)
        self._proceed(now)

    def tick(self, now: float) -> None:
        """Do what is due at this time."""
        if self._stopped_until is not None and now >= self._stopped_until:
            self._stopped_until = None
        if now >= self._beat_at + BEAT_SECONDS:  # this process was suspended, so heartbeats may wait in its sockets
            for machine in self.machines.values():
                machine.heard_at = now
        if now >= self._started_at + REJOIN_SECONDS:
            self.expected.clear()
        self._proceed(now)
        if now >= self._beat_at:
            self._beat_at = now + BEAT_SECONDS
            self.outbox += [(slot, Beat()) for slot in self.machines if slot != self.slot]

    def next_at(self) -> float:
        """Return when `tick` must be called at the latest."""
        deadline = self._deadline() if self._stopped_until is None else self._stopped_until
        return self._beat_at if deadline is None else min(deadline, self._beat_at)

    # the start

    def _add(self, slot: int, *, is_awaited: bool) -> None:
        if slot not in self.machines:
            if self.resting.admit(slot):
                self._speeds.limit(slot, self.machines)
            self.machines[slot] = Machine(is_awaited=is_awaited)

    def _start(self, now: float) -> None:
        """Begin with the first step if enough machines have joined. Those with another model copy that of this machine."""
        is_enough = len(self._pending) >= self.min_machines or now >= self._started_at + START_SECONDS
        if self.slot not in self._pending or not is_enough:
            return
        self._has_started, self._opened_at = True, now
        self._pending = self.resting.first_team(self._pending)
        if not self._pending:
            return
        others = tuple(slot for slot, join in self._pending.items() if join.origin != self.origin and slot != self.slot)
        for slot, join in self._pending.items():
            self._expect(slot, join)
        later = {} if self.can_donate else {slot: self._pending.pop(slot) for slot in others}
        self.plan = Plan(divide(dict.fromkeys(sorted(self._pending), 1.0)), 0, (), dict(self.resting.too_far))
        for slot in self._pending:
            self._add(slot, is_awaited=True)
            donor = self.slot if slot in others else None
            self._send(slot, Welcome(self.origin, donor, self.plan, others if slot == self.slot else ()))
        self._pending = later

    def _expect(self, slot: int, join: Join) -> None:
        """Choose the format of the vectors for a machine that takes part."""
        self.wire.expect(4 * self.resting.link_seconds(slot, join), join.whole_seconds)

    def _go_back(self) -> None:
        """Continue with the newest state that a machine has, because none of them has the present one."""
        slot, join = max(self._pending.items(), key=lambda pair: (pair[1].origin or Origin(), -pair[0]))
        if join.origin is not None:
            self.origin, self.last = join.origin, None
            del self._pending[slot]
            self._add(slot, is_awaited=True)
            self._send(slot, Welcome(self.origin, None, self.plan))

    # a step

    def _proceed(self, now: float) -> None:
        closing = self._closing
        if self._stopped_until is not None:
            return
        if closing is None and not (self._gradients or self._backups.claims):
            for slot, gradient in list(self._backups.unused.items()):
                self._gradients[slot] = self._backups.admit(slot, gradient, self._gradients)
        if not self._has_started:
            self._start(now)
        elif self._pending and self.machines.keys() <= self._pending.keys():
            self._go_back()
        elif closing is not None and self._have and (self._have >= closing.weights.keys() or now >= self._have_until):
            self._exchanging = self.wire.add(closing.size[0], now - self._closed_at, now - self._opened_at)
            self._finish(None, now)
        elif closing is None and self._gradients:
            awaited = [slot for slot, machine in self.machines.items() if machine.is_awaited]
            num_useful = sum(gradient.about.weight > 0 for gradient in self._gradients.values())
            if self._half_at is None and 2 * num_useful >= len(awaited):
                self._half_at = now
            # A step without any samples would be lost, so it also waits for late machines.
            is_complete = all(slot in self._gradients for slot in (awaited if num_useful else self.machines))
            deadline = self._deadline()
            if (is_complete and not (self._held or self.expected)) or (deadline is not None and now >= deadline):
                for slot in list(self._held):
                    self._end_hold(slot, now)
                self._close(now)

    def _end_hold(self, slot: int, now: float) -> None:
        """Wait no longer until a machine has the state. If it needs this again soon, it can't follow the steps, and rests instead."""
        if self._held.pop(slot, None) is not None:
            self._next_hold[slot] = now + RETRY_COST * (now - self._opened_at)

    def _deadline(self) -> float | None:
        """Return when the current step ends without the late machines. None: not known yet."""
        if not self._has_started:
            return self._started_at + START_SECONDS
        if self._closing is not None:
            return self._have_until if self._have else None
        if not self._gradients or self.expected:
            return None
        missing = [
            slot for slot, machine in self.machines.items() if machine.is_awaited and slot not in self._gradients
        ]
        saving = SAVE_SECONDS if self._donor in missing else 0.0
        if self._stragglers == "wait":
            return self._silent_at(missing, saving)
        if self._held:
            return max(self._held.values())
        if self._backups.claims:
            return self._backups.until + self._grace() + max(map(self._speeds.delay, self._backups.claims))
        if (self.origin.step if self._stragglers == "redo" else self._num_steps) < FIRST_STEPS:
            return (self._first_at if self._half_at is None else self._half_at) + FIRST_SECONDS
        # The straggler's own gradient no longer counts once the others begin with its rows. So they first wait as long as they would need.
        backup = 0.0
        if self._stragglers == "redo":
            backup = backup_seconds(self._gradients, self._speeds.of(self.machines), self.min_samples)
        if self._half_at is None:  # the machines with the largest parts may be lost
            return self._first_at + max(IDLE_SECONDS, backup) + saving
        # A machine that needs as long as planned is not late, even if others have become faster.
        speeds = self._speeds.of(missing)
        planned = max((self._samples_of(slot) / speeds[slot] for slot in missing), default=0.0)
        due_at = max(self._half_at, self._opened_at + min(planned, median(self._durations or [0.0])))
        return due_at + max(self._grace(), backup) + max(map(self._speeds.delay, missing), default=0.0) + saving

    def _silent_at(self, missing: list[int], saving: float) -> float | None:
        """Return when all missing machines count as silent, unless further heartbeats arrive. None: never."""
        if not any(gradient.about.weight for gradient in self._gradients.values()):
            missing = [slot for slot in self.machines if slot not in self._gradients]
        if self.slot in missing:
            return None
        seconds = saving + (FIRST_SECONDS if self.origin.step < FIRST_STEPS else NO_HEARTBEAT_SECONDS)
        times = [max(self.machines[i].heard_at, self._opened_at) + self._speeds.delay(i) + seconds for i in missing]
        return max([*times, *self._held.values()], default=self._opened_at)

    def _grace(self) -> float:
        """Return by how many seconds a machine may be late."""
        return max(GRACE * median(self._durations or [0.0]), MIN_GRACE_SECONDS)

    def _close(self, now: float) -> None:
        """End the step with the gradients that have arrived, unless other machines must compute missing rows first."""
        if self._stragglers == "redo" and self._request_missing_rows(now):
            return
        if not self._is_in_step:
            self.resting.count_delays(self._gradients)
        for slot, machine in list(self.machines.items()):
            if slot not in self._gradients:
                machine.is_awaited, machine.missed = False, machine.missed + 1
                if machine.missed == 1:
                    machine.samples = self._samples_of(slot)
                if machine.missed > MAX_MISSED:
                    del self.machines[slot]
                    self.resting.measure_anew()
                    if machine.samples:
                        self._speeds.add_unfinished(slot, machine.samples, sum(self._durations))
                    self._send(slot, Dropped())
        weights = {slot: gradient.about.weight for slot, gradient in self._gradients.items() if gradient.about.weight}
        vectors = {slot: vector for slot in weights if (vector := self._gradients[slot].vector) is not None}
        if not weights:
            self._finish(None, now)
        elif len(vectors) == len(weights):
            mean = torch.empty_like(next(iter(vectors.values())))
            weighted_mean(vectors, weights, mean)
            self._finish(mean, now)
        else:
            self._send_close(now)

    def _request_missing_rows(self, now: float) -> bool:
        """Ask the machines whose gradients have arrived for the rows that are missing. Return whether there are any."""
        requests = self._backups.assign(self._gradients, self._speeds.of(self.machines), self.min_samples, now)
        if not requests:
            return False
        for slot, machine in self.machines.items():
            machine.is_awaited = slot in self._gradients
        for slot, redo in requests.items():
            del self._gradients[slot]
            self._send(slot, redo)
        return True

    def _send_close(self, now: float) -> None:
        # Another leader may have begun the same step, so each has its own numbers.
        first_attempt = ATTEMPTS_OF_LEAD * (8 * self.term + self.slot % 8)
        attempt = self._attempt = first_attempt if self._attempt is None else self._attempt + 1
        self._closed_at = now
        weights = {slot: self._gradients[slot].about.weight for slot in sorted(self._gradients)}
        receivers = tuple(slot for slot in self.machines if slot not in weights)
        first = next(iter(self._gradients.values()))
        size = first.num_elements, first.about.num_exact
        wire, kind = self.wire.format(size[0]), first.about.kind
        self._closing = Close(
            self.origin.step, attempt, weights, receivers, size, wire, kind, self._grace(), first.about.shapes
        )
        self._have = set()
        self.outbox += [(slot, self._closing) for slot in (*weights, *receivers)]

    def _repeat(self, lost: int, now: float) -> None:
        """Repeat the all-reduce of a large model without a machine that was lost."""
        gradient, self._closing = self._gradients.pop(lost, None), None
        if lost in self.machines:
            self.machines[lost].is_awaited = False
        if self._stragglers == "redo":
            if gradient is not None and lost in self.machines:
                self._backups.unused[lost] = gradient
            if self._gradients and self._request_missing_rows(now):
                return
        if any(gradient.about.weight for gradient in self._gradients.values()):
            self._send_close(now)
        elif self._gradients:
            self._finish(None, now)

    def _finish(self, vector: Tensor | None, now: float) -> None:
        """Send the result of the step to all machines, and open the next step."""
        gradients, before = self._gradients, self.origin
        after = Origin(before.step + 1, self.term, self._id)
        plan = self._next_plan(now)
        total = self._sum()
        donor = self.slot if self.slot in gradients else min(gradients)
        kind = next(iter(gradients.values())).about.kind
        joining = self._take_joining(kind)
        attempt = 0 if self._closing is None else self._closing.attempt
        done = Done(before, after, total, plan, (), vector, attempt, kind)
        self.outbox += [
            (slot, done._replace(donates_to=tuple(joining)) if slot == donor else done) for slot in self.machines
        ]
        self.last, self.origin, self._donor = done, after, donor if joining else None
        for slot in () if plan is None else plan.resting:
            del self.machines[slot]
            self.resting.add({slot})
        for slot, join in joining.items():
            self._add(slot, is_awaited=False)
            self._send(slot, Welcome(after, donor, self.plan))
            if join.waits and slot not in self._was_held:
                seconds = HOLD_SECONDS + HOLD_GRADIENTS * join.shrinkage * self.resting.link_seconds(slot, join)
                self._held[slot] = now + min(seconds, MAX_HOLD_SECONDS)
                self._was_held.add(slot)
        self._gradients, self._backups = {}, Backups()
        self._closing = self._half_at = self._attempt = None
        before_step = self._durations.pop() if self._is_in_step else 0.0
        self._durations.append(before_step + (now - self._opened_at) / (1 + self._num_unseen))
        self._is_in_step = any(gradient.about.last_kind for gradient in gradients.values())
        self._num_unseen = 0
        self._before_at, self._opened_at, self._beat_at = self._opened_at, now, now + BEAT_SECONDS
        self._num_steps += 1

    def _take_joining(self, kind: str) -> dict[int, Join]:
        """Return the machines that can join after a step of this kind, and remove them from those that wait."""
        joining = {
            slot: join for slot, join in self._pending.items() if optimizer_of(join.after) in ("", optimizer_of(kind))
        }
        for slot in self._pending.keys() - joining.keys():
            self._unmatched[slot] += 1
            if self._unmatched[slot] > MAX_UNMATCHED:
                del self._pending[slot], self._unmatched[slot]
                self._send(slot, Refused(OTHER_MODEL))
        for slot in joining:
            del self._pending[slot]
            self._unmatched.pop(slot, None)
        return joining

    def _sum(self) -> Sum:
        """Return what the machines must know about the sum of the gradients."""
        gradients = self._gradients
        abouts = [gradient.about for gradient in gradients.values()]
        present = 0
        for about in abouts:
            present |= about.present
        model = min(gradients, key=lambda slot: (-gradients[slot].about.num_made, slot))
        return Sum(
            weight=sum(about.weight for about in abouts),
            present=present,
            is_finite=all(about.is_finite for about in abouts),
            settings=gradients[model].about.settings,
        )

    # the plan

    def _samples_of(self, slot: int) -> float:
        """Return how many samples the part of this machine has. It can be less than one."""
        part = None if self.plan is None else self.plan.parts.get(slot)
        return 0.0 if part is None or self.last is None else part.size * self.last.sum.weight

    def _measure(self, slot: int, gradient: Gradient, now: float, *, is_late: bool) -> None:
        """Record the speed of a machine, and the delay of its messages."""
        opened_at = {self.origin.step: self._opened_at, self.origin.step - 1: self._before_at}.get(gradient.step)
        if opened_at is not None:
            self._speeds.add_delay(slot, now - opened_at - gradient.seconds)
        machine, part = self.machines[slot], None if self.plan is None else self.plan.parts.get(slot)
        is_in_step, machine.is_in_step = machine.is_in_step, bool(gradient.about.last_kind)
        if is_in_step:
            return
        if gradient.samples:
            if is_late and machine.was_late:  # one late part can be an accident
                self._speeds.forget(slot)
            self._speeds.add(slot, gradient.samples, gradient.seconds)
            machine.was_late = is_late
        elif gradient.seconds and gradient.about.batch_size > 0 and self.last and part is not None and not part.size:
            num_batches = max(self.last.sum.weight / gradient.about.batch_size, 1.0)  # of a step, each with one sample
            self._speeds.add(slot, num_batches, gradient.seconds)
        else:
            self._speeds.add_empty(slot)

    def _next_plan(self, now: float) -> Plan | None:
        """Return a new plan if the parts of the machines must change, otherwise None."""
        gradients = self._gradients
        parts = {} if self.plan is None else self.plan.parts
        present = sorted(
            slot
            for slot, machine in self.machines.items()
            if slot in gradients or (machine.missed == 1 and slot in parts)  # one late step can be an accident
        )
        if not present:
            return None
        speeds = self._speeds.of(present)
        resting = self._choose_resting(speeds, now)
        resting = tuple(slot for slot in resting if slot in self.machines and speeds.keys() - resting)
        speeds = {slot: speed for slot, speed in speeds.items() if slot not in resting}
        too_far = dict(self.resting.too_far)
        batch_size = max(0, *(gradient.about.batch_size for gradient in gradients.values()))
        best = divide(speeds, batch_size, self.min_samples, self._speeds.to_measure(speeds))
        chosen = self._divisions.choose(
            parts, best, partial(imbalance, best=best, speeds=speeds, batch_size=batch_size)
        )
        if not resting and self.plan is not None and self.plan.too_far == too_far and chosen == parts:
            return None
        delay, fastest = max(gradient.num_ahead for gradient in gradients.values()), max(speeds.values())
        before = {} if self.plan is None else self.plan.speeds
        relative = {slot: speed for slot, speed in before.items() if slot in self.machines or slot in self.resting}
        relative |= {slot: speed / fastest for slot, speed in speeds.items()}
        self.plan = Plan(chosen, delay, resting, too_far, relative)
        return self.plan

    def _choose_resting(self, speeds: Mapping[int, float], now: float) -> tuple[int, ...]:
        """Return the machines that rest after this step."""
        exchanging, self._exchanging, count = self._exchanging, 0.0, 1 + self._num_unseen
        step = EndedStep(self._num_steps, self._gradients, speeds, (now - self._opened_at) / count, count, exchanging)
        return self.resting.after_step(step, now, may_change=not (self._is_in_step or self._pending))
