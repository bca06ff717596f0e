"""The work of a peer in any role: it sends the gradients of its loop to the leader, and executes the leader's decisions."""

from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan
from grapevine.shared_batch.ending import Ending
from grapevine.shared_batch.events import (
    Begin,
    Copy,
    Failed,
    Mailbox,
    More,
    Result,
    Transfer,
)
from grapevine.shared_batch.loop import LoopState
from grapevine.shared_batch.messages import (
    Done,
    Dropped,
    Gone,
    Gradient,
    Have,
    Message,
    Redo,
    Refused,
    Rest,
    Wake,
    Welcome,
)
from grapevine.shared_batch.replica import CopyState, Replica
from grapevine.shared_batch.roles import Role, Roles
from grapevine.shared_batch.rules import MAX_MISSED, Rules


class Worker:
    """Connects the training loop with the leader. Its state is in `Loop` and `Replica`. `Steps` documents the methods that it forwards."""

    def __init__(self, mailbox: Mailbox, rules: Rules, replica: Replica, ending: Ending, roles: Roles) -> None:
        self._mailbox = mailbox
        self._rules = rules
        self._loop = replica.loop
        self._replica = replica
        self._ending = ending
        self._roles = roles

    # events of the driver

    def add(self, gradient: Gradient, now: float) -> None:
        replica, roles, ending = self._replica, self._roles, self._ending
        if self._loop.has_further_rows and replica.is_member and not (replica.is_behind or ending.has_ended):
            self._mailbox.emit(More(keeps=True))
            return
        roles.come_back(gradient.step, now)
        self._loop.wait(gradient)
        if replica.copy is not CopyState.NONE:
            replica.load()
        elif replica.kept:
            if gradient.samples and replica.is_member and not ending.has_ended:  # so that the next shards are smaller
                roles.send(gradient._replace(vector=None), now)
            self._deliver(replica.kept.popleft(), now)
        elif ending.has_ended:
            ending.finish_if_due()
        elif replica.is_member:
            self._send_gradient(now)
        elif roles.role is not Role.CANDIDATE:
            roles.join(now)

    def transferred(self, close: AllReducePlan, vector: Tensor | None, lost: int | None, now: float) -> None:
        if not self._replica.sums.end(close, vector):
            return  # this all-reduce is being repeated
        self._roles.heartbeats.restart(now)
        if self._mailbox.slot in close.weights:
            self._roles.send(Have(close.step, close.attempt, lost), now)
        for done in self._replica.sums.take_early():
            self._receive_done(done, now)
        self._ending.finish_if_due()

    def copied(self, has_state: bool, now: float) -> bool:
        if self._replica.copy is not CopyState.FETCHING:
            return False  # this peer has missed more steps since then
        self._roles.heartbeats.restart(now)
        self._replica.end_copy(has_state)
        if not has_state:
            self._roles.join(now)
            self._ending.finish_if_due()
        return has_state

    # messages of the leader

    def receive(self, leader: int, message: Message, now: float) -> None:
        replica, roles = self._replica, self._roles
        match message:
            case Welcome():
                self._receive_welcome(message, now)
            case AllReducePlan() if self._has_changed_gradient(message):
                roles.send(Have(message.step, message.attempt, self._mailbox.slot), now)
            case AllReducePlan():
                replica.sums.begin(message)
                self._mailbox.emit(Transfer(message))
            case Done():
                self._receive_done(message, now)
            case Redo():
                self._redo(message)
            case Dropped():
                replica.drop_out()
                self._join_if_blocked(now)
            case Rest(plan):
                roles.bursts.enlarge()
                if self._mailbox.slot in plan.parts:
                    replica.use_plan(plan)
                roles.change_team(plan, now)
            case Wake():
                replica.wake()
                roles.bursts.repeat()
                if self._loop.has_begun:
                    roles.join(now)
            case Gone():
                self._ending.receive(leader, message)
            case Refused(text):
                self._mailbox.emit(Failed(text))

    def _has_changed_gradient(self, close: AllReducePlan) -> bool:
        """Return whether an all-reduce plan refers to an outdated local gradient, to which this peer has since added samples."""
        if self._rules.stragglers != "redo" or self._mailbox.slot not in close.owners:
            return False
        own, planned = self._loop.gradient, close.weights[self._mailbox.slot]
        return own is None or planned not in (own.about.weight, own.about.counted_weight)

    def _redo(self, redo: Redo) -> None:
        """Let the loop compute additional samples. An all-reduce of this step has failed, if there was one."""
        if self._rules.stragglers != "redo" or not (self._replica.is_member and redo.rows):
            return
        if self._loop.gradient is None or self._loop.gradient.step != redo.step:
            return
        self._replica.sums.cancel(redo.step)
        self._loop.redo(redo)

    def _receive_welcome(self, welcome: Welcome, now: float) -> None:
        self._replica.enter()
        self._replica.use_plan(welcome.plan)
        if welcome.donor is not None:
            copy = Copy(welcome.donor, welcome.origin)
            self._replica.begin_copy(copy)
            self._mailbox.emit(copy)
        elif self._loop.state is LoopState.WAITING:
            self._send_gradient(now)
        elif self._loop.state is LoopState.READY:
            self._loop.resume(Begin(welcome.donates_to))

    def _receive_done(self, done: Done, now: float) -> None:
        """Accept the next result as soon as its vector is here."""
        replica, sums, end = self._replica, self._replica.sums, self._ending.end
        if sums.early:
            sums.postpone(done)
            if len(sums.early) > MAX_MISSED:
                replica.lag_behind()
                self._join_if_blocked(now)
            return
        if not replica.is_member or done.before != replica.origin or (end and done.before.step >= end.step):
            return
        if done.vector is not None or not done.sum.weight:
            self._accept(done, now)
        elif sums.is_running(done):
            sums.postpone(done)
        elif (vector := sums.vector_of(done)) is None:
            replica.lag_behind()
            self._join_if_blocked(now)
        else:
            if self._loop.state is not LoopState.WAITING or replica.kept or sums.running:
                vector = vector.clone()  # the next all-reduce will use the same memory
            self._accept(done._replace(vector=vector), now)

    def _accept(self, done: Done, now: float) -> None:
        replica = self._replica
        replica.advance(done)
        self._roles.heartbeats.limit.shrink()
        if done.plan is not None and done.plan.resting:
            self._roles.change_team(done.plan, now)
        if self._loop.state is LoopState.WAITING and not replica.is_behind:
            self._deliver(done, now)
        else:
            replica.keep(done)

    def _deliver(self, done: Done, now: float) -> None:
        assert self._loop.gradient is not None
        if done.kind in ("", self._loop.gradient.about.kind):
            self._loop.resume_at(done.after, Result(done))
        else:  # the other loops train other parameters, so this one needs their state
            self._replica.lag_behind(needs_hold=True)
            self._roles.join(now)
            self._ending.finish_if_due()

    def _join_if_blocked(self, now: float) -> None:
        """Join again if the loop waits, because no other message would end this wait."""
        if self._loop.is_blocked:
            self._roles.join(now)

    def _send_gradient(self, now: float) -> None:
        assert self._loop.gradient is not None
        self._replica.caught_up()
        self._roles.heartbeats.restart(now)
        self._roles.heartbeats.sent(now)
        self._roles.send(self._loop.gradient, now)
