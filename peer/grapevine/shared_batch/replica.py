"""One peer's replica of the model: which state it has, and how its loop catches up.

If a step ended without the gradient of this peer, the replica keeps its result until the loop asks for it. So the loop makes the same steps
as all others, only later. If it is too late, or if the peer was disconnected, it copies the state of another one.
"""

from collections import deque
from enum import Enum, auto
from typing import Final

from grapevine.shared_batch.events import (
    Copy,
    Load,
)
from grapevine.shared_batch.loop import Loop
from grapevine.shared_batch.messages import (
    Done,
    Origin,
    Plan,
)
from grapevine.shared_batch.rules import MAX_MISSED
from grapevine.shared_batch.sums import AllReduceResults

#: Results that the loop has not asked for yet take at most this many bytes, but one result is always kept.
MAX_KEPT_BYTES: Final = 1 << 29


class Membership(Enum):
    OUTSIDE = auto()  # the peer has to join
    MEMBER = auto()  # it gets the results of the steps; after the end, it has the final model
    RESTING = auto()  # the steps are faster without it, so it waits for `Wake`


class CopyState(Enum):
    NONE = auto()
    FETCHING = auto()  # the state of another peer is on its way
    ARRIVED = auto()  # it is here, but the loop still computes


class Replica:
    """Tracks the state of the local model replica.

    Attributes:
        origin: The state after the last result that has arrived; None before the start.
        kept: Results that the loop has not asked for.
        donor: The source of the last copy.
        is_final: Whether that was a copy of the final model.
        needs_hold: Whether the cluster must wait during the next copy, because this peer could not catch up after the last one.
    """

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self.membership = Membership.OUTSIDE
        self.copy = CopyState.NONE
        self.origin: Origin | None = None
        self.plan: Plan | None = None
        self.kept: deque[Done] = deque()
        self.sums = AllReduceResults()
        self.donor: int | None = None
        self.is_final = self.needs_hold = False
        self._copied: Origin | None = None  # the state that is being copied
        self._is_catching_up = False  # the loop has sent no gradient since the last copy

    @property
    def step(self) -> int:
        return -1 if self.origin is None else self.origin.step

    @property
    def is_member(self) -> bool:
        return self.membership is Membership.MEMBER

    @property
    def is_behind(self) -> bool:
        """Whether the loop will still get results or a state."""
        return bool(self.kept or self.sums.early) or self.copy is not CopyState.NONE

    @property
    def is_held(self) -> bool:
        """Whether the steps must wait for the current copy."""
        return self.needs_hold and self.copy is CopyState.FETCHING

    # membership

    def enter(self) -> None:
        self.membership = Membership.MEMBER

    def leave(self) -> None:
        if self.is_member:
            self.membership = Membership.OUTSIDE

    def rest(self) -> None:
        self.membership = Membership.RESTING

    def wake(self) -> None:
        if self.membership is Membership.RESTING:
            self.membership = Membership.OUTSIDE

    def lag_behind(self, *, needs_hold: bool = False) -> None:
        """Called when this peer has missed results, so that it must copy the state of another one."""
        self.kept.clear()
        self.sums.take_early()
        self.leave()
        self.origin, self.copy = self.loop.origin, CopyState.NONE
        self.needs_hold |= needs_hold

    def drop_out(self) -> None:
        """Called when this peer is too many steps behind. If a copy is the reason, the steps must wait for the next one."""
        self.lag_behind(needs_hold=self.copy is CopyState.FETCHING or self._is_catching_up)

    def caught_up(self) -> None:
        self._is_catching_up = False

    # results

    def jump_to(self, origin: Origin) -> None:
        """Record a state that the loop has reached by itself."""
        self.origin = origin
        self.loop.jump_to(origin)

    def use_plan(self, plan: Plan | None) -> None:
        self.plan = plan or self.plan

    def advance(self, done: Done) -> None:
        self.origin = done.after
        self.use_plan(done.plan)

    def keep(self, done: Done) -> None:
        self.kept.append(done)
        num_bytes = 0 if done.vector is None else done.vector.nbytes
        if len(self.kept) > MAX_MISSED or len(self.kept) * num_bytes > max(MAX_KEPT_BYTES, num_bytes):
            self.drop_out()

    # copies

    def begin_copy(self, copy: Copy) -> None:
        if copy.origin is None:
            self.is_final = True
        else:
            self.origin = copy.origin
            self.kept.clear()
        self.copy, self.donor, self._copied = CopyState.FETCHING, copy.donor, self.origin

    def end_copy(self, has_state: bool) -> None:
        self.needs_hold = False
        if not has_state:
            self.lag_behind()
            return
        self.copy = CopyState.ARRIVED
        if self.is_final:
            self.enter()
        self.load()

    def load(self) -> None:
        """Let the loop continue with the copied state, as soon as the state is there and the loop waits."""
        if self.copy is CopyState.ARRIVED and self.loop.is_blocked:
            self.copy, self._is_catching_up = CopyState.NONE, True
            self.loop.resume_at(self._copied, Load(self.is_final))
