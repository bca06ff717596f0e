"""The leader's step history: the resulting model state and the step durations."""

from collections import deque
from statistics import median
from typing import Final

from grapevine.shared_batch.leading.open_step import OpenStep
from grapevine.shared_batch.messages import (
    Done,
    Origin,
    leader_id,
)

#: The usual duration of a step is the median of this many steps.
STEPS_OF_DURATION: Final = 9


class History:
    """Tracks the model state and the durations of recent steps.

    Args:
        origin: The state of the model before the open step.
        term: The election term, which increases with each new leader.

    Attributes:
        last: The result that led to `origin`, if it is known.
        last_opened_at: When the last step was opened.
        is_in_step: Whether the next gradient belongs to another optimizer of the same training step.
        num_unseen: The steps that the leader's loop ran alone since the last one.
    """

    def __init__(self, slot: int, term: int, origin: Origin, now: float) -> None:
        self.origin = origin
        self.term = term
        self.last: Done | None = None
        self.last_opened_at = now
        self.durations: deque[float] = deque(maxlen=STEPS_OF_DURATION)
        self.num_steps = self.num_unseen = 0
        self.is_in_step = False
        self._id = leader_id(slot, now)
        self._resumed_at = origin.step if origin.leader < 0 else 0

    @property
    def steps_since_start(self) -> int:
        """The steps of the run, without those of the checkpoint with which this leader has begun."""
        return self.origin.step - self._resumed_at

    @property
    def usual_seconds(self) -> float:
        return median(self.durations or [0.0])

    def after(self, num_steps: int) -> Origin:
        """Return the state after this many additional steps."""
        return Origin(self.origin.step + num_steps, self.term, self._id)

    def begin_term(self, term: int) -> None:
        self.term = term

    def jump_to(self, origin: Origin) -> None:
        self.origin, self.last = origin, None

    def add_unseen(self, num_steps: int) -> None:
        self.num_unseen = num_steps
        if num_steps:
            self.jump_to(self.after(num_steps))

    def add(self, step: OpenStep, done: Done, now: float) -> None:
        """Record a step that has just ended."""
        before_step = self.durations.pop() if self.is_in_step else 0.0
        self.durations.append(before_step + (now - step.opened_at) / (1 + self.num_unseen))
        self.is_in_step = any(gradient.about.last_kind for gradient in step.gradients.values())
        self.last, self.origin, self.last_opened_at = done, done.after, step.opened_at
        self.num_steps, self.num_unseen = self.num_steps + 1, 0
