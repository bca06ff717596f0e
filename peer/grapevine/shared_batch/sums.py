"""The all-reduces of one peer. The result of a step (`Done`) can arrive before or after its vector."""

from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan
from grapevine.shared_batch.messages import (
    Done,
)


class AllReduceResults:
    """Matches all-reduce results with the leader's `Done` messages.

    Attributes:
        running: The step and attempt of each current all-reduce.
        early: Results that wait for a vector, in their order.
    """

    def __init__(self) -> None:
        self.running: set[tuple[int, int]] = set()
        self.early: list[Done] = []
        self._last: dict[tuple[int, int], Tensor] = {}  # the last all-reduce, by its step and attempt

    def begin(self, close: AllReducePlan) -> None:
        self.cancel(close.step)
        self.running.add((close.step, close.attempt))

    def cancel(self, step: int) -> None:
        self.running = {key for key in self.running if key[0] != step}

    def end(self, close: AllReducePlan, vector: Tensor | None) -> bool:
        """Record the end of an all-reduce. Return False if it was cancelled."""
        key = close.step, close.attempt
        if key not in self.running:
            return False
        self.running.remove(key)
        if vector is not None:
            self._last = {key: vector}
        return True

    def is_running(self, done: Done) -> bool:
        return (done.before.step, done.attempt) in self.running

    def vector_of(self, done: Done) -> Tensor | None:
        return self._last.get((done.before.step, done.attempt))

    def postpone(self, done: Done) -> None:
        self.early.append(done)

    def take_early(self) -> list[Done]:
        early, self.early = self.early, []
        return early

    def forget(self) -> None:
        """Discard the all-reduce results from an earlier leader. The new one can have repeated this step with other gradients."""
        self.running, self.early, self._last = set(), [], {}
