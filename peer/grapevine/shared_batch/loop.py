"""The training loop of one peer, as the protocol sees it.

NEW --> READY --> COMPUTING <--> WAITING
"""

from collections import deque
from collections.abc import Callable
from enum import Enum, auto

from grapevine.allreduce.contribution import Contribution
from grapevine.balancing.shards import ShardRange
from grapevine.shared_batch.events import (
    Load,
    More,
    Result,
    StepEvent,
)
from grapevine.shared_batch.messages import (
    Gradient,
    Join,
    Origin,
    Redo,
    Rows,
)
from grapevine.shared_batch.rules import Rules


class LoopState(Enum):
    NEW = auto()  # it has no model yet
    READY = auto()  # it waits for `Begin` or `Load`
    COMPUTING = auto()  # it runs its own code, also after the end
    WAITING = auto()  # it submitted a gradient, and waits for the result


class Loop:
    """Tracks the state of the local training loop.

    Attributes:
        gradient: The submitted gradient whose result the loop waits for.
        origin: The state of its model, which may lack some results.
        join: The request that it sends to a leader.
    """

    def __init__(self, rules: Rules, emit: Callable[[StepEvent], object]) -> None:
        self.state = LoopState.NEW
        self.gradient: Gradient | None = None
        self.origin: Origin | None = None
        self.join = Join(None, is_secondary=rules.is_secondary, ratio=rules.ratio)
        self._emit = emit
        self._min_samples, self._is_site = rules.min_samples, rules.stragglers == "sites"
        self._batch_size = 0  # of a task
        self._rows: Rows = ()  # those that the loop of a task has begun in this step
        self._further: deque[tuple[int, int]] = deque()  # the samples of stragglers that it has to compute next
        self._shard: tuple[int, float] | None = None  # the samples of its own shard, and their seconds

    @property
    def has_begun(self) -> bool:
        return self.state is not LoopState.NEW

    @property
    def is_blocked(self) -> bool:
        """Whether the loop needs an event to continue."""
        return self.state in (LoopState.READY, LoopState.WAITING)

    @property
    def next_step(self) -> int:
        return 0 if self.origin is None else self.origin.step

    def jump_to(self, origin: Origin) -> None:
        self.origin = origin

    def begin(self, after: str, whole_seconds: float, num_elements: int) -> None:
        self.state = LoopState.READY
        self.join = self.join._replace(after=after, whole_seconds=whole_seconds, num_elements=num_elements)

    def wait(self, gradient: Gradient) -> None:
        self.state, self.gradient = LoopState.WAITING, gradient
        self.join = self.join._replace(after=gradient.about.last_kind or gradient.about.kind)
        self._further.clear()

    def resume(self, event: StepEvent) -> None:
        self.state, self.gradient = LoopState.COMPUTING, None
        self._emit(event)

    def resume_at(self, origin: Origin | None, event: Result | Load) -> None:
        """Let the loop begin a new step, with the state to which this event leads."""
        self.origin, self._rows, self._shard = origin, (), None
        self.resume(event)

    # the samples of a task

    @property
    def has_further_rows(self) -> bool:
        return bool(self._further)

    def redo(self, redo: Redo) -> None:
        self._rows, self._further = self._rows if redo.keeps else (), deque(redo.rows)
        self.resume(More(redo.keeps))

    def take_rows(self, shard: ShardRange, num_samples: int, *, is_late: bool) -> slice:
        """Return the samples that a task computes next: its shard, or a straggler's samples after `More`."""
        self._batch_size = num_samples
        part = slice(*self._further.popleft()) if self._further else shard.of(num_samples)
        rows = range(num_samples)[part]
        if self._is_site and len(rows) < self._min_samples:  # no other peer has its data, so shards can't overlap
            rows = range(self._min_samples)
        if is_late or len(rows) < self._min_samples:
            return slice(0, 0)
        self._rows += ((rows.start, rows.stop),)
        return slice(rows.start, rows.stop)

    def task_gradient(self, about: Contribution, samples: int, seconds: float, size: int) -> Gradient:
        """Return a gradient that covers all samples computed in this step. Its `samples` and `seconds` describe only this peer's shard."""
        samples, seconds = self._shard = self._shard or (samples, seconds if samples else 0.0)
        about = about._replace(batch_size=self._batch_size)
        return Gradient(self.next_step, about, seconds, samples, 0, size, None, self._rows)
