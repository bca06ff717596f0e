"""One machine's side of the protocol.

`Steps` gets the gradients of the machine's training loop, and the messages of other machines. It sends gradients to the leader (leader.py),
and passes the results on to the loop. The leader is the first machine that begins to train, or the winner of an election.

**Late loops.** If a step ended without the gradient of this machine, `Steps` keeps its result until the loop asks for it. So the loop makes
the same steps as all others, only later. If it is too late, or if the machine was disconnected, it copies the state of another one.

**Several leads.** After an interruption, two groups of machines can have a lead each. When the leads are connected again, the group that
has made fewer steps joins the other one.

**The end.** A task that reaches its limit ends the training of all machines. A script that ends only leaves, unless it is the last one
that makes steps. Then the resting machines copy its model.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Contribution
from grapevine.allreduce.decision import Close
from grapevine.balancing.planning import MAX_PROBE_ELEMENTS, MIN_PROBED, NUM_PROBES, PROBE_ELEMENTS, Wire
from grapevine.balancing.shards import Share
from grapevine.protocols.shared_batches.election import Election
from grapevine.protocols.shared_batches.events import (
    Begin,
    Copy,
    Donate,
    Ended,
    Failed,
    Load,
    More,
    Rested,
    Result,
    StepEvent,
    Transfer,
)
from grapevine.protocols.shared_batches.leader import MAX_MISSED, Lead, Stragglers
from grapevine.protocols.shared_batches.messages import (
    Beat,
    Complete,
    Done,
    Dropped,
    End,
    Gone,
    Gradient,
    Have,
    Hello,
    Join,
    Lost,
    Message,
    NeedModel,
    Origin,
    Plan,
    Probe,
    Redo,
    Refused,
    Rest,
    Rows,
    Wake,
    Welcome,
    lead_id,
)

#: A lead is lost if it has sent nothing for so many seconds, although this machine waits for it. Each time that it was only slow, this
#: time doubles, up to the limit. Each step multiplies it by the last number, so that it slowly returns.
SILENT_SECONDS: Final = 0.6
MAX_SILENT_SECONDS: Final = 4.8
SILENT_DECAY: Final = 0.999
#: How long a machine that begins to train waits for a lead with a lower number.
FIRST_LEAD_SECONDS: Final = 10.0
#: The machine of a script sends a heartbeat to the leader after so many seconds without a gradient.
HEARTBEAT_SECONDS: Final = 0.2
NO_FINAL_MODEL: Final = "the other machines have ended the training, and this one could not copy the model"
OTHER_RATIO: Final = (
    "the leader has another value of --compress or --compress-ratio; use the same options on all machines"
)
#: Results that the loop has not asked for yet take at most so many bytes.
MAX_KEPT_BYTES: Final = 1 << 29


class Steps:
    """The steps of the machine `slot`.

    outbox: the messages to send, each with the number of the receiver. events: what the host must do. The host calls `drain` after
    each other method.
    lead: the number of the lead; None if there is none yet. leading: the state of the lead if this machine is the lead.
    origin: the state of the model after the last result that this machine has received. None before the start.
    is_member: whether this machine gets the results of the steps.
    min_machines: how many machines must have joined before the first step. can_rest, short_seconds: as in `RestingMachines`.
    is_copy, ratio: as in `Join`. has_slow_links: as in `Wire`. min_samples: as in `divide`. stragglers: as in `Lead`."""

    def __init__(
        self,
        slot: int,
        min_machines: int = 1,
        *,
        stragglers: Stragglers = "drop",
        can_rest: bool = True,
        is_copy: bool = False,
        has_slow_links: bool | None = False,
        short_seconds: float = 0.0,
        ratio: float = 0.0,
    ) -> None:
        self.slot = slot
        self.ratio = ratio
        self.outbox: list[tuple[int, Message]] = []
        self.events: list[StepEvent] = []
        self.links: set[int] = set()
        self.lead: int | None = None
        self.leading: Lead | None = None
        self.term = 0
        self.origin: Origin | None = None
        self.plan: Plan | None = None
        self.is_member = False
        self._end: End | None = None
        self._donor: int | None = None  # after the end: a machine with the final model
        self._has_tried = False  # to copy the final model
        self._complete: set[int] = set()  # machines that need this one no more, or that leave
        self._served: set[int] = set()  # machines that have asked for the final model over their present link
        self.min_machines = min_machines
        self.min_samples = 1
        self._stragglers = stragglers
        self._can_rest = can_rest
        self._is_copy = is_copy
        self._has_slow_links = None if ratio else has_slow_links
        self._short_seconds = short_seconds
        self._has_begun = False
        self._is_copying = False
        self._copies_from = -1
        self._has_copy = False  # the state is here, but the loop still computes
        self._copied: Origin | None = None  # the state that is being copied
        self._is_waiting = False  # whether the loop waits for an event
        self._is_resting = False  # the lead has decided that the steps are faster without this machine
        self._kind = ""  # of the last gradient of the loop
        self._whole_seconds = 0.0
        self._num_elements = 0
        self._batch_size = 0  # of a task
        self._rows: Rows = ()  # those that the loop of a task has begun in this step
        self._further: deque[tuple[int, int]] = deque()  # the rows of stragglers that it has to compute next
        self._shard: tuple[int, float] | None = None  # the samples of its own shard, and their seconds
        self._probe_elements = PROBE_ELEMENTS
        self._has_to_probe = True  # once for each lead, and after each rest
        self._waits = False  # the last copy took too long, or the loop could not catch up after it
        self._is_catching_up = False  # the loop has sent no gradient since the last copy
        self._beat_at = 0.0
        self._mine: Gradient | None = None  # the gradient for whose step the loop waits
        self._kept: deque[Done] = deque()
        self._transfers: set[tuple[int, int]] = set()  # step and attempt of the present ones
        # step and attempt of the last transfer, and its result
        self._summed: tuple[tuple[int, int], Tensor] | None = None
        self._early: deque[Done] = deque()  # results whose vectors are still on their way
        self._heard_at = 0.0  # the last sign of life of the lead
        self._silent_seconds = SILENT_SECONDS
        self._silent: int | None = None  # a lead that was lost because it was silent; it may only have been slow
        self._election = Election(slot)
        self._other_lead: tuple[int, Hello] | None = None  # one that this lead has met while its loop trained alone
        self._rivals: set[int] = set()  # other leads that this one has met, and that have not answered yet
        self._loop_origin: Origin | None = None  # the state of the loop, which may lack the results in `_kept`

    def drain(self, send: Callable[[int, Message], object], carry_out: Callable[[StepEvent], object]) -> None:
        """Pass on the messages and the events, also those that arise meanwhile."""
        while self.outbox or self.events:
            messages, self.outbox = self.outbox, []
            for peer, message in messages:
                send(peer, message)
            events, self.events = self.events, []
            for event in events:
                carry_out(event)

    # the loop of this machine

    @property
    def next_step(self) -> int:
        """The number of the step for which the loop computes."""
        return 0 if self._loop_origin is None else self._loop_origin.step

    @property
    def num_behind(self) -> int:
        """How many results the loop has not asked for yet, because it is late."""
        return len(self._kept)

    @property
    def share(self) -> Share:
        return Share() if self.plan is None else self.plan.share_of(self.slot)

    def part(self, num_samples: int) -> slice:
        """Return which rows of its batch the loop of a task computes next: its shard, or further rows after `More`. There are none if the
        loop is late, so that it catches up."""
        self._batch_size = num_samples
        part = slice(*self._further.popleft()) if self._further else self.share.part.of(num_samples)
        rows = range(num_samples)[part]
        if self._kept or self.has_ended or len(rows) < self.min_samples:
            return slice(0, 0)
        self._rows += ((rows.start, rows.stop),)
        return slice(rows.start, rows.stop)

    def task_gradient(self, weight: float, samples: int, seconds: float, size: int, num_exact: int = 0) -> Gradient:
        """Return the next gradient of a task, without its vector. Each machine sets its own bit of `present`, for `has_used`."""
        samples, seconds = self._shard = self._shard or (samples, seconds if samples else 0.0)
        about = Contribution("task", weight, 1 << self.slot, True, "", num_exact, batch_size=self._batch_size)
        return Gradient(self.next_step, about, seconds, samples, 0, size, None, self._rows)

    def has_used(self, done: Done) -> bool:
        """Return whether a step of a task contains the gradient of this machine."""
        return bool(done.sum.present >> self.slot & 1)

    def begin(
        self,
        now: float,
        after: str = "",
        origin: Origin | None = None,
        whole_seconds: float = 0.0,
        num_elements: int = 0,
    ) -> None:
        """Take part from now on. The loop has a model, and waits for `Begin` or `Load`.

        origin: identifies the model. None if other machines may have a different one. The others: as in `Join`."""
        if origin is not None:
            self.origin = self._loop_origin = origin
        self._has_begun = self._is_waiting = True
        self._kind, self._whole_seconds, self._num_elements = after, whole_seconds, num_elements
        if self.has_ended:
            self._finish()
        elif self.lead is not None:
            self._join(now)
        elif all(slot > self.slot for slot in self.links):
            self._take_over(now)
        else:
            self._election.next_at = now + FIRST_LEAD_SECONDS
        self._flush(now)

    def add(self, gradient: Gradient, now: float) -> None:
        """Handle the gradient of the loop, which now waits for the result of its step."""
        if self._further and self.is_member and not (self._is_behind or self.has_ended):
            self.events.append(More(keeps=True))
            return
        self._further.clear()
        if self.leading is not None and self.leading.is_away:
            assert self._loop_origin is not None
            self.leading.come_back(gradient.step - self._loop_origin.step)
            self.origin = self._loop_origin = self.leading.origin
            if self._other_lead is not None:
                self._meet(*self._other_lead, now)
                self._other_lead = None
        self._mine, self._is_waiting, self._kind = gradient, True, gradient.about.last_kind or gradient.about.kind
        if self._is_copying or self._has_copy:
            self._load()
        elif self._kept:
            if gradient.samples and self.is_member and not self.has_ended:  # so that the next parts are smaller
                self._to_lead(gradient._replace(vector=None), now)
            self._deliver(self._kept.popleft(), now)
        elif self.has_ended:
            self._finish_if_due()
        elif self.is_member:
            self._send_gradient(now)
        elif self.lead is not None:
            self._join(now)
        self._flush(now)

    def may_train_alone(self) -> bool:
        """Return whether the loop may make steps without this object until its next gradient, because no other machine takes part. Machines
        that join meanwhile wait for this gradient."""
        if self.leading is None or not self.leading.is_alone or self._kept:
            return False
        self.leading.is_away = True
        return True

    def transferred(self, close: Close, vector: Tensor | None, lost: int | None, now: float) -> None:
        """Handle the end of a `Transfer`. vector: the mean gradient. lost: the machine with which an exchange failed."""
        key = close.step, close.attempt
        if key not in self._transfers:
            return  # this sum is being repeated
        self._transfers.remove(key)
        self._heard_at = now
        if vector is not None:
            self._summed = key, vector
        if self.slot in close.weights:
            self._to_lead(Have(close.step, close.attempt, lost), now)
        early, self._early = self._early, deque()
        for done in early:
            self._receive_done(done, now)
        self._finish_if_due()
        self._flush(now)

    def copied(self, has_state: bool, now: float) -> bool:
        """Handle the end of a `Copy`. has_state: whether the host has received the state. Return whether it will be loaded."""
        if not self._is_copying:
            return False  # this machine has missed more steps since then
        self._is_copying, self._has_copy, self._waits, self._heard_at = False, has_state, False, now
        if has_state:
            self.is_member |= self._has_tried  # this is the final state
            self._load()
        else:
            self._lag_behind()
            self._join(now)
            self._finish_if_due()
        self._flush(now)
        return has_state

    def _load(self) -> None:
        """Let the loop continue with the copied state, as soon as the state is there and the loop waits."""
        if self._has_copy and self._is_waiting:
            self._has_copy = self._is_waiting = False
            self._mine, self._loop_origin, self._is_catching_up = None, self._copied, True
            self._rows, self._shard = (), None
            self.events.append(Load(self._has_tried))

    def end(self, now: float) -> None:
        """Handle the normal end of the loop. The leader decides whether the training is complete."""
        if self.has_ended:
            self._need_no_more()
        elif self._has_begun:  # otherwise the program has not trained
            self._donor = self.slot
            self._to_lead(End(self.slot, self.lead, self.next_step), now)
        self._flush(now)

    @property
    def has_ended(self) -> bool:
        return self._end is not None

    @property
    def is_needed(self) -> bool:
        """After the end: whether another machine may still need the final state of this one."""
        return self._donor == self.slot and not self.links <= self._complete

    # links and messages

    def link_up(self, peer: int, now: float) -> None:
        self.links.add(peer)
        if not self.has_ended:
            self._complete.discard(peer)  # a new process has its number
        if self.leading is not None:
            self.leading.resting.add({peer})  # it may rest since the time of another lead
        self._greet(peer)
        if self._end is not None:
            self.outbox.append((peer, self._end))

    def _greet(self, peer: int) -> None:
        self.outbox.append((peer, Hello(self.term, -1 if self.lead is None else self.lead, self.num_steps)))

    def link_down(self, peer: int, now: float) -> None:
        self.links.discard(peer)
        self._served.discard(peer)
        if peer == self._copies_from:
            self.copied(False, now)
        if self._other_lead is not None and self._other_lead[0] == peer:
            self._other_lead = None
        if self.leading is not None:
            self.leading.leave(peer, now)
            self._forget_rival(peer, now)
        elif peer == self.lead:
            self._lose_lead(now)
        self._flush(now)

    def receive(self, peer: int, message: Message, now: float) -> None:
        """Handle a message of another machine, or of the lead on this machine."""
        if peer == self.lead:
            self._heard_at = now
        elif self.leading is not None:
            self.leading.heard(peer, now)
        if peer == self._silent:
            self._silent, self._silent_seconds = None, min(2 * self._silent_seconds, MAX_SILENT_SECONDS)
            if self.lead is None:
                self._follow(peer, self.term, now)
        match message:
            case Hello():
                self._meet(peer, message, now)
            case NeedModel() if self._donor == self.slot and peer not in self._served:
                self._served.add(peer)
                self.events.append(Donate(peer))
            case Join() if self.has_ended:
                pass  # the sender gets `End`
            case Join() if self.leading is None:  # the sender has missed that this machine has resigned
                self._greet(peer)
            case Join() | Probe() | Gradient() | Have():
                self._pass_to_lead(peer, message, now)
            case Lost(term, step) if term == self.term:
                self._election.add(peer, step)
                self._elect(now)
            case End():
                self._receive_end(peer, message, now)
            case Complete():
                self._complete.add(peer)
            case Welcome() | Close() | Done() | Dropped() | Rest() | Wake() | Refused() | Gone() | Redo() if (
                peer == self.lead
            ):
                self._follow_lead(message, now)
            case _:
                pass  # a sign of life, or a message of an earlier lead
        self._flush(now)

    def tick(self, now: float) -> None:
        """Do what is due at this time."""
        if self._sends_heartbeats and now >= self._beat_at:
            self._beat_at = now + HEARTBEAT_SECONDS
            self._to_lead(Beat(), now)
        if self.leading is not None:
            self.leading.tick(now)
        elif self._election.next_at is not None and now >= self._election.next_at:
            self._election.repeat(self._members())
            self._report_loss(now)
        elif self._waits_for_lead() and now >= self._heard_at + self._silent_seconds:
            assert self.lead is not None
            self._election.ignore(self.lead)
            self._silent = self.lead
            self._lose_lead(now)
        self._flush(now)

    def next_at(self) -> float | None:
        """Return when `tick` must be called at the latest. None: not before the next event."""
        if self.leading is not None:
            return self.leading.next_at()
        if self._election.next_at is not None:
            return self._election.next_at
        times = [self._heard_at + self._silent_seconds] if self._waits_for_lead() else []
        return min([*times, self._beat_at] if self._sends_heartbeats else times, default=None)

    @property
    def _sends_heartbeats(self) -> bool:
        is_follower = self.is_member and self.lead not in (None, self.slot)
        return self._stragglers == "wait" and is_follower and not self.has_ended

    def _waits_for_lead(self) -> bool:
        """Return whether this machine expects signs of life. On a slow link, they wait for seconds behind the bytes of a large vector. So
        during a transfer, only the end of the link or the deadline of the transfer shows that the lead is lost."""
        if self._transfers or self._is_copying:
            return False
        return self.lead is not None and self._mine is not None and self.is_member and not self.has_ended

    # the lead

    def _meet(self, peer: int, hello: Hello, now: float) -> None:
        """Handle the information who leads another machine."""
        if self.has_ended:
            return
        if hello.lead != peer:
            # The lead itself reports to this machine, except if this machine must leave its own one for it.
            if peer == self.lead and hello.lead in self.links:
                self._follow(hello.lead, hello.term, now)
            elif peer == self.lead and hello.lead in (-1, self.slot):
                self._lose_lead(now)
            return
        if self.leading is not None and self.leading.is_away:
            self._other_lead = peer, hello  # the number of the own steps is unknown until the next gradient
            return
        if self.leading is not None:
            if not self.leading.has_resigned and self._keeps_lead(peer, hello, now):
                return
            self.leading = None
            self._rivals.clear()
            self.outbox += [(link, hello._replace(is_answer=False)) for link in self.links]
        elif self.lead is not None and ((hello.term, -peer) <= (self.term, -self.lead) or hello.step + 1 < self._step):
            return  # the two leads decide which group joins the other one
        self._follow(peer, hello.term, now)

    def _keeps_lead(self, peer: int, hello: Hello, now: float) -> bool:
        """Return whether this machine keeps the lead, after it has met another one.

        The lead that is further wins. Messages take time, so both stop until they have exchanged how far they are."""
        assert self.leading is not None
        if peer not in self._rivals or not hello.is_answer:
            self.outbox.append((peer, Hello(self.term, self.slot, self.leading.origin.step, is_answer=True)))
        if not hello.is_answer:
            self._rivals.add(peer)
            self.leading.stop(now)
            return True
        if (self.leading.origin.step, -self.slot) < (hello.step, -peer):
            return False
        self.term = self.leading.term = max(self.term, hello.term) + 1
        self._announce_lead()
        self._forget_rival(peer, now)
        return True

    def _forget_rival(self, peer: int, now: float) -> None:
        self._rivals.discard(peer)
        if self.leading is not None and not self._rivals:
            self.leading.go_on(now)

    def _follow(self, lead: int, term: int, now: float) -> None:
        self.lead, self.term, self.is_member, self._heard_at = lead, term, False, now
        self._has_to_probe = True
        self._forget_sums()
        self._election.end()
        if self._has_begun:
            self._join(now)

    def _join(self, now: float) -> None:
        if self._is_copying or self._is_resting or self.has_ended or self.slot in self._complete:
            return
        if self._donor == self.slot:  # the loop has ended, and the last lead was lost before it had announced that
            self._to_lead(End(self.slot, self.lead, self.next_step), now)
            return
        self._heard_at = now
        join = Join(
            self.origin, self._kind, self._waits, self._whole_seconds, self._is_copy, self._num_elements, self.ratio
        )
        if join.num_elements * join.shrinkage >= MIN_PROBED and self.lead != self.slot and self._has_to_probe:
            self._has_to_probe, useless = False, torch.zeros(self._probe_elements)
            for num_left in reversed(range(NUM_PROBES)):
                self._to_lead(Probe(num_left, useless), now)
        self._to_lead(join, now)

    def _lose_lead(self, now: float) -> None:
        """Find a new lead, because this machine has lost the last one."""
        self.lead, self._is_resting = None, False
        self.is_member &= self.has_ended  # the lead leaves at the end, and this machine still has the final model
        if self._has_begun and not self.has_ended:
            self._report_loss(now)

    @property
    def num_steps(self) -> int:
        """The number of steps of the cluster so far, as far as this machine knows."""
        return max(self._step, 0)

    @property
    def _step(self) -> int:
        return -1 if self.origin is None else self.origin.step

    def _report_loss(self, now: float) -> None:
        self.outbox += self._election.report(self._members(), self._step, self.term, now)
        self._elect(now)

    def _members(self) -> set[int]:
        """Return the other machines that train with this one, as far as this machine is connected to them."""
        return self.links if self.plan is None else self.links & self.plan.parts.keys()

    def _elect(self, now: float) -> None:
        if self.lead is None and not self._is_copying and self._election.is_won(self._members()):
            self._take_over(now)

    def _take_over(self, now: float) -> None:
        self.term, self.lead = self.term + 1, self.slot
        self._forget_sums()
        self._election.end()
        if self.origin is None:
            self.origin = self._loop_origin = Origin(0, self.term, lead_id(self.slot, now))
        min_machines = self.min_machines if self.plan is None else 1  # the lost lead will not join
        self.leading = Lead(
            self.slot,
            self.term,
            self.origin,
            now,
            min_machines,
            stragglers=self._stragglers,
            can_rest=self._can_rest,
            short_seconds=self._short_seconds,
        )
        self.leading.can_donate, self.leading.wire = self._mine is None, Wire(has_slow_links=self._has_slow_links)
        self.leading.min_samples = self.min_samples
        if self.plan is not None:
            self.leading.plan = self.plan
            resting = self.leading.resting
            resting.too_far = {far: seconds for far, seconds in self.plan.too_far.items() if far in self.links}
            resting.add(self.links - self.plan.parts.keys())
            self.leading.expected = self._members() - self._complete - {self._silent}
        self._announce_lead()
        self._join(now)

    def _announce_lead(self) -> None:
        assert self.leading is not None
        hello = Hello(self.term, self.slot, self.leading.origin.step)
        self.outbox += [(peer, hello) for peer in self.links]

    def _to_lead(self, message: Message, now: float) -> None:
        if self.lead == self.slot:
            if isinstance(message, End):
                self._receive_end(self.slot, message, now)
            else:
                self._pass_to_lead(self.slot, message, now)
        elif self.lead is not None:
            self.outbox.append((self.lead, message))

    def _pass_to_lead(self, peer: int, message: Message, now: float) -> None:
        lead = self.leading
        if lead is None:
            return
        match message:
            case Join() if message.ratio != self.ratio:
                self.outbox.append((peer, Refused(OTHER_RATIO)))
            case Join():
                lead.join(peer, message, now)
            case Probe():
                lead.probe(peer, message, now)
            case Gradient():
                lead.add(peer, message, now)
            case Have():
                lead.have(peer, message, now)

    def _flush(self, now: float) -> None:
        """Send the messages of the lead on this machine. Those to this machine itself are handled at once."""
        while self.leading is not None and self.leading.outbox:
            messages, self.leading.outbox = self.leading.outbox, []
            for slot, message in messages:
                if slot == self.slot:
                    self._follow_lead(message, now)
                else:
                    self.outbox.append((slot, message))

    # messages of the lead

    def _follow_lead(self, message: Message, now: float) -> None:
        match message:
            case Welcome():
                self._receive_welcome(message, now)
            case Close() if self._has_changed_gradient(message):
                self._to_lead(Have(message.step, message.attempt, self.slot), now)
            case Close():
                self._transfers = {key for key in self._transfers if key[0] != message.step}
                self._transfers.add((message.step, message.attempt))
                self.events.append(Transfer(message))
            case Done():
                self._receive_done(message, now)
            case Redo():
                self._redo(message)
            case Dropped():
                self._waits |= self._is_copying or self._is_catching_up
                self._lag_behind()
                self._join_if_waiting(now)
            case Rest(plan):
                self._probe_elements = min(2 * self._probe_elements, MAX_PROBE_ELEMENTS)
                if self.slot in plan.parts:
                    self.plan = plan
                self._change_team(plan, now)
            case Wake():
                self._is_resting, self._has_to_probe = False, True
                if self._has_begun:
                    self._join(now)
            case Gone(machine):
                self._complete.add(machine)
                self._donor = None if machine == self.slot else self._donor
            case Refused(sentence):
                self.events.append(Failed(sentence))

    def _has_changed_gradient(self, close: Close) -> bool:
        """Return whether an all-reduce needs a gradient of this machine to which it has added rows since."""
        if self._stragglers != "redo" or self.slot not in close.owners:
            return False
        return self._mine is None or self._mine.about.weight != close.weights[self.slot]

    def _redo(self, redo: Redo) -> None:
        """Let the loop compute further rows. An all-reduce of this step has failed, if there was one."""
        if self._stragglers != "redo" or not (self.is_member and redo.rows):
            return
        if self._mine is None or self._mine.step != redo.step:
            return
        self._transfers = {key for key in self._transfers if key[0] != redo.step}
        self._mine, self._is_waiting = None, False
        self._rows, self._further = self._rows if redo.keeps else (), deque(redo.rows)
        self.events.append(More(redo.keeps))

    def _receive_welcome(self, welcome: Welcome, now: float) -> None:
        self.is_member, self._is_resting, self.plan = True, False, welcome.plan or self.plan
        if welcome.donor is not None:
            self.origin = self._copied = welcome.origin
            self._is_copying, self._has_copy, self._copies_from = True, False, welcome.donor
            self._kept.clear()
            self.events.append(Copy(welcome.donor, welcome.origin))
        elif self._mine is not None:
            self._send_gradient(now)
        elif self._is_waiting:
            self._is_waiting = False
            self.events.append(Begin(welcome.donates_to))

    def _receive_done(self, done: Done, now: float) -> None:
        if self._early:
            self._early.append(done)
            if len(self._early) > MAX_MISSED:
                self._lag_behind()
                self._join_if_waiting(now)
            return
        if not self.is_member or done.before != self.origin or (self._end and done.before.step >= self._end.step):
            return
        if done.vector is None and done.sum.weight:
            key = done.before.step, done.attempt
            if key in self._transfers:
                self._early.append(done)
                return
            if self._summed is None or self._summed[0] != key:
                self._lag_behind()
                self._join_if_waiting(now)
                return
            vector = self._summed[1]
            if self._mine is None or self._kept or self._transfers:
                vector = vector.clone()  # the next sum will use the same memory
            done = done._replace(vector=vector)
        self.origin, self.plan = done.after, done.plan or self.plan
        self._silent_seconds = max(SILENT_DECAY * self._silent_seconds, SILENT_SECONDS)
        if done.plan is not None and done.plan.resting:
            self._change_team(done.plan, now)
        if self._mine is not None and not (self._kept or self._is_copying or self._has_copy):
            self._deliver(done, now)
            return
        self._kept.append(done)
        num_bytes = 0 if done.vector is None else done.vector.nbytes
        if len(self._kept) > MAX_MISSED or len(self._kept) * num_bytes > MAX_KEPT_BYTES:
            self._waits |= self._is_copying or self._is_catching_up
            self._lag_behind()

    def _change_team(self, plan: Plan, now: float) -> None:
        """Rest if the plan does not contain this machine. If the lead rests, the first machine of the plan takes over."""
        if self.slot in plan.resting:
            self._is_resting, self.is_member, self.leading = True, False, None
            self.events.append(Rested(plan.too_far.get(self.slot, 0.0)))
        if self.lead not in plan.resting:
            return
        self.lead = min(plan.parts)
        if self.lead == self.slot:
            self._take_over(now)
        elif self.lead not in self.links:
            self._lose_lead(now)

    def _lag_behind(self) -> None:
        """Handle that this machine has missed results, so that it must copy the state of another one."""
        self._kept.clear()
        self._early.clear()
        self.is_member, self.origin = False, self._loop_origin
        self._is_copying = self._has_copy = False

    def _forget_sums(self) -> None:
        """Use no sum of an earlier lead. The new one can have repeated this step with other gradients."""
        self._transfers.clear()
        self._summed = None
        self._early.clear()

    def _join_if_waiting(self, now: float) -> None:
        """Join again if the loop waits, because no further message would end this wait."""
        if self._is_waiting:
            self._join(now)

    def _deliver(self, done: Done, now: float) -> None:
        if self._mine is not None and done.kind not in ("", self._mine.about.kind):
            self._waits = True  # the other loops train other parameters, so this one needs their state
            self._lag_behind()
            self._join(now)
            self._finish_if_due()
            return
        self._mine, self._is_waiting, self._loop_origin = None, False, done.after
        self._rows, self._shard = (), None
        self.events.append(Result(done))

    def _send_gradient(self, now: float) -> None:
        assert self._mine is not None
        self._heard_at, self._beat_at, self._is_catching_up = now, now + HEARTBEAT_SECONDS, False
        self._to_lead(self._mine, now)

    # the end

    def _receive_end(self, peer: int, end: End, now: float) -> None:
        if self.has_ended or (self._stragglers == "wait" and self._goes_on(peer, end, now)):
            return
        is_complete, self._end, self._donor = self._donor == self.slot, end, end.donor
        if end.lead != self.lead or self._step > end.step:
            self._lag_behind()
        if self.leading is not None:
            self.outbox += [(link, end) for link in self.links]
        if is_complete or (self.is_member and not self._is_behind):
            self._need_no_more()  # a machine that has not begun yet may still need the model
        self._finish_if_due()

    def _goes_on(self, peer: int, end: End, now: float) -> bool:
        """Return whether the training continues although a script has ended. If so, the leader lets this script leave.

        The further processes of a machine neither end the training nor keep it running, because nobody sees their results."""
        if self.leading is None:
            return self.is_member and peer != self.lead
        copies = self.leading.resting.copies
        working = self.leading.machines.keys() | self.leading.expected
        if end.donor not in copies and not working - copies - {end.donor}:
            return False
        self.leading.outbox += [(slot, Gone(end.donor)) for slot in (*self.links, self.slot)]
        self.leading.leave(end.donor, now)
        return True

    @property
    def _is_behind(self) -> bool:
        """Whether the loop will still get results or a state."""
        return bool(self._kept or self._early or self._is_copying or self._has_copy)

    def _finish_if_due(self) -> None:
        if self.has_ended and self._is_waiting and not self._is_behind:
            self._finish()

    def _need_no_more(self) -> None:
        if self._donor not in (None, self.slot):
            self.outbox.append((self._donor, Complete()))

    def _finish(self) -> None:
        """Let the loop end. If it does not have the final state, it copies this state first, unless nobody sees its output."""
        if self.is_member or self._is_copy:
            self._mine, self._is_waiting = None, False
            self._need_no_more()
            self.events.append(Ended(self.is_member))
            return
        if self._has_tried or self._donor is None or self._donor not in self.links:
            self._mine, self._is_waiting = None, False
            self.events.append(Failed(NO_FINAL_MODEL))
            return
        self._has_tried = self._is_copying = True
        self._copied, self._copies_from = self.origin, self._donor
        self.outbox.append((self._donor, NeedModel()))
        self.events.append(Copy(self._donor, None))
