"""One peer's side of the protocol, as its driver sees it.

`Steps` gets the gradients of the peer's training loop, and the messages of other peers. It passes them to its components. Each one only
uses those below it:

    worker.py     sends gradients, and executes the decisions of the leader
    roles.py      finds the leader, or runs it (leader.py): `Role`
    ending.py     the end of the training
    replica.py    the state of the model, and the results that the loop lacks: `Membership`, `CopyState`
    loop.py       the training loop: `LoopState`
"""

from collections.abc import Callable
from typing import Final

from torch import Tensor

from grapevine.allreduce.contribution import Contribution
from grapevine.allreduce.decision import AllReducePlan
from grapevine.balancing.shards import ShardAssignment
from grapevine.shared_batch.ending import Ending
from grapevine.shared_batch.events import (
    Mailbox,
    StepEvent,
)
from grapevine.shared_batch.loop import Loop
from grapevine.shared_batch.messages import (
    Complete,
    Done,
    Gradient,
    Message,
    NeedModel,
    Origin,
    Plan,
)
from grapevine.shared_batch.replica import Replica
from grapevine.shared_batch.roles import Roles
from grapevine.shared_batch.rules import Rules
from grapevine.shared_batch.worker import Worker


class Steps:
    """The protocol state machine of the peer `slot`. The driver calls `drain` after every other method.

    Args:
        min_peers: How many peers must join before the first step.

    Attributes:
        links: The connected peers.
        outbox: The messages to send, each with its receiver.
        events: What the driver must do.
    """

    def __init__(self, slot: int, min_peers: int = 1, *, rules: Rules | None = None) -> None:
        rules = rules or Rules()
        self._mailbox = mailbox = Mailbox(slot)
        self.slot: Final = slot
        self.ratio: Final = rules.ratio
        self.links: Final = mailbox.links
        self.outbox: Final = mailbox.outbox
        self.events: Final = mailbox.events
        self._loop = Loop(rules, mailbox.emit)
        self._replica = Replica(self._loop)
        self._ending = Ending(mailbox, self._replica, is_secondary=rules.is_secondary)
        self._roles = Roles(mailbox, rules, self._replica, self._ending, min_peers)
        self._worker = Worker(mailbox, rules, self._replica, self._ending, self._roles)

    def drain(self, send: Callable[[int, Message], object], run_forward: Callable[[StepEvent], object]) -> None:
        """Dispatch all pending messages and events, including those produced while dispatching."""
        self._mailbox.drain(send, run_forward)

    # the state, read-only

    @property
    def term(self) -> int:
        return self._roles.term

    @property
    def origin(self) -> Origin | None:
        return self._replica.origin

    @property
    def plan(self) -> Plan | None:
        return self._replica.plan

    @property
    def share(self) -> ShardAssignment:
        return ShardAssignment() if self.plan is None else self.plan.share_of(self.slot)

    @property
    def is_member(self) -> bool:
        """Whether this peer gets the results of the steps."""
        return self._replica.is_member

    @property
    def num_steps(self) -> int:
        """The number of steps of the cluster so far, as far as this peer knows."""
        return max(self._replica.step, 0)

    @property
    def next_step(self) -> int:
        """The number of the step for which the loop computes."""
        return self._loop.next_step

    @property
    def num_behind(self) -> int:
        """How many results the loop has not asked for yet, because it is late."""
        return len(self._replica.kept)

    @property
    def has_ended(self) -> bool:
        return self._ending.has_ended

    @property
    def is_needed(self) -> bool:
        """After the end: whether another peer may still need the final state of this one."""
        return self._ending.is_donor and not self.links <= self._ending.complete

    # the loop of this peer

    def start_with(self, min_peers: int) -> None:
        """Let the first step wait until this many peers have joined."""
        self._roles.start_with(min_peers)

    def part(self, num_samples: int) -> slice:
        """Return which samples of its batch the loop of a task computes next: its shard, or additional samples after `More`.

        There are none if the loop is late, so that it catches up.
        """
        return self._loop.take_rows(self.share.part, num_samples, is_late=self.num_behind > 0 or self.has_ended)

    def task_gradient(
        self,
        weight: float,
        samples: int,
        seconds: float,
        size: int,
        num_exact: int = 0,
        *,
        ticks: int = 0,
        loss_count: float | None = None,
    ) -> Gradient:
        """Return the next gradient of a task, without its vector. Each peer sets its own bit of `present`, for `has_used`."""
        about = Contribution("task", weight, 1 << self.slot, True, str(ticks or ""), num_exact, loss_count=loss_count)
        return self._loop.task_gradient(about, samples, seconds, size)

    @staticmethod
    def ticks_of(done: Done) -> int:
        """Return the `ticks` of the one gradient whose optimizer settings the leader has chosen for all peers."""
        text = done.sum.settings
        return int(text[:9]) if text.isdecimal() else 0

    def has_used(self, done: Done) -> bool:
        """Return whether a step of a task contains the gradient of this peer."""
        return bool(done.sum.present >> self.slot & 1)

    def begin(
        self,
        now: float,
        after: str = "",
        origin: Origin | None = None,
        whole_seconds: float = 0.0,
        num_elements: int = 0,
    ) -> None:
        """Participate from now on. The loop has a model, and waits for `Begin` or `Load`.

        Args:
            origin: Identifies the model. None if other peers may have a different one.
            after: The kind of this peer's last gradient, which identifies its optimizer.
            whole_seconds: The duration of an unsharded step, or 0 if unknown.
            num_elements: The size of the gradient, or 0 if unknown.
        """
        if origin is not None:
            self._replica.jump_to(origin)
        self._loop.begin(after, whole_seconds, num_elements)
        if self.has_ended:
            self._ending.finish()
        else:
            self._roles.begin(now)
        self._flush(now)

    def add(self, gradient: Gradient, now: float) -> None:
        """Handle the gradient of the loop, which now waits for the result of its step."""
        self._worker.add(gradient, now)
        self._flush(now)

    def waive_hold(self) -> None:
        """Do not let the other peers wait during the next copy of the state, because the loop is too far behind."""
        self._replica.caught_up()
        self._replica.needs_hold = False

    def may_train_alone(self) -> bool:
        """Return whether the loop may run steps without this object until its next gradient, because no other peer participates.

        Peers that join meanwhile wait for this gradient.
        """
        return self._roles.leading is not None and not self.num_behind and self._roles.leading.go_away()

    def transferred(self, close: AllReducePlan, vector: Tensor | None, lost: int | None, now: float) -> None:
        """Handle the end of a `Transfer`.

        Args:
            vector: The mean gradient.
            lost: The peer with which an exchange failed.
        """
        self._worker.transferred(close, vector, lost, now)
        self._flush(now)

    def copied(self, has_state: bool, now: float) -> bool:
        """Handle the end of a `Copy`.

        Return whether it will be loaded.

        Args:
            has_state: Whether the driver has received the state.
        """
        is_used = self._worker.copied(has_state, now)
        self._flush(now)
        return is_used

    def end(self, now: float) -> None:
        """Handle the normal end of the loop. The leader decides whether the training is complete."""
        if self.has_ended:
            self._ending.release_donor()
        elif self._loop.has_begun:  # otherwise the program has not trained
            self._ending.offer()
            self._roles.send_end(now)
        self._flush(now)

    # links, messages and time

    def link_up(self, peer: int, now: float) -> None:
        self.links.add(peer)
        self._roles.link_up(peer)
        self._ending.link_up(peer)

    def link_down(self, peer: int, now: float) -> None:
        self.links.discard(peer)
        self._ending.link_down(peer)
        if peer == self._replica.donor:
            self.copied(False, now)
        self._roles.link_down(peer, now)
        self._flush(now)

    def receive(self, peer: int, message: Message, now: float) -> None:
        """Handle a message of another peer."""
        self._roles.step(peer, message, now)
        if isinstance(message, NeedModel | Complete):
            self._ending.receive(peer, message)
        elif peer == self._roles.leader:
            self._worker.receive(peer, message, now)
        self._flush(now)

    def tick(self, now: float) -> None:
        """Do what is due at this time."""
        self._roles.tick(now)
        self._flush(now)

    def next_at(self) -> float | None:
        """Return when `tick` must be called at the latest. None: not before the next event."""
        return self._roles.next_at()

    def _flush(self, now: float) -> None:
        """Send the messages of the leader on this peer. Those to this peer itself are handled immediately."""
        while self._roles.leading is not None and (messages := self._roles.leading.take_messages()):
            for slot, message in messages:
                if slot == self.slot:
                    self._worker.receive(slot, message, now)
                else:
                    self._mailbox.send(slot, message)
