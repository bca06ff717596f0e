"""`Gossip.chunks`: Non-blocking SGD in the user's own loop. sites/protocol/chunk_pace.py decides when it ends.

The ranks meet after each chunk, also after one that they leave by `break` or an exception. So they end together, with the same factor.
"""

import math
import operator
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol

from torch import nn

from grapevine.sites.api.chunk_gradients import ChunkGradients
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import refusal
from grapevine.sites.channel.gossip import Pacemaker
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.protocol.chunk_pace import ChunkPace

#: A rank that leaves the loop waits this much longer for the others than the loop has run. It may have failed, while they wait for it in
#: a collective of the script.
LEAVING_SECONDS: Final = 30.0
UNREDUCED: Final = (
    "gossip.chunks() has ended before HSDP has all-reduced the gradients; call set_requires_all_reduce(True) in the "
    "last chunk, and do not leave the loop before it"
)


class Ring(Protocol):
    """What a loop needs of sites/api/ring.py."""

    is_behind: bool
    has_deadline: bool

    def has_closed(self, chunk_seconds: float) -> bool: ...

    def after_chunks(self, share: float, started: float) -> None: ...


class StepWork(NamedTuple):
    """What the loops of one step have done.

    Attributes:
        share: The finished fraction of the batch, by the sizes of the chunks.
        started: The fraction of the chunks that have run.
        num_chunks: The number of finished chunks; 0 in a step without `chunks`.
    """

    share: float = 1.0
    started: float = 1.0
    num_chunks: int = 0


class _Standing(NamedTuple):
    """What a rank sends after a chunk. Their sum over the ranks has the same fields.

    Attributes:
        finished: The size of its chunks that had a backward pass.
        whole: The size of all its chunks.
        is_due: Whether the time is up. Only rank 0 decides that.
    """

    num_finished: float
    finished: float
    whole: float
    is_due: float
    has_left: float
    is_local: float
    has_earlier: float
    needs_own_reduction: float


def sizes_of(chunks: Any) -> list[float]:
    """Return the size of each chunk, for the argument of `Gossip.chunks`. Raises ClusterError."""
    sizes: list[float] = []
    with suppress(TypeError, ValueError, RuntimeError):
        is_number = not (getattr(chunks, "ndim", 0) or isinstance(chunks, Sequence))
        sizes = [1.0] * operator.index(chunks) if is_number else [*map(float, chunks)]
    if not sizes or isinstance(chunks, str | bool) or not all(0 <= each < math.inf for each in sizes):
        raise refusal(
            f"gossip.chunks() needs a positive integer, or a list with the size of each chunk, not {chunks!r}"
        )
    return sizes


class Chunks:
    """Runs the loops of chunks on one rank, and measures the steps.

    Args:
        waited: Returns for how many seconds this rank has waited for its daemon so far.
        ring: With one, it decides when a loop ends, and replaces the gradients.
    """

    def __init__(self, model: nn.Module, ranks: Ranks, waited: Callable[[], float], ring: Ring | None = None) -> None:
        self.pace, self._ring = ChunkPace(), ring
        self._ranks, self._waited, self._gradients = ranks, waited, ChunkGradients(model, ranks)
        self._is_open = self._is_closed = False
        self._error: Exception | None = None
        self._loops: list[tuple[int, StepWork]] = []  # those of this step, with their lengths
        self._num_applied = 0  # how many of them precede the last update
        self._stepped_at = self._clock()

    def _clock(self) -> float:
        return time.monotonic() - self._waited()

    def require_ended(self, what: str) -> None:
        """Raise ClusterError unless the gradients are final."""
        if self._is_open:
            raise refusal(f"{what} is not allowed inside gossip.chunks(); finish or close that iterator first")
        error, self._error = self._error, None
        if error is not None:
            raise ClusterError(f"gossip.chunks() could not complete the gradients: {error}") from error

    def before_update(self) -> None:
        """Note that an optimizer applies the gradients. Raises ClusterError."""
        self.require_ended("optimizer.step()")
        self._num_applied = len(self._loops)

    def run(self, sizes: Sequence[float]) -> Iterator[int]:
        self.require_ended("another loop of chunks")
        self._is_open = True
        try:
            if self._ring is not None and self._ring.is_behind:
                self._loops.append((len(sizes), StepWork(0.0, 0.0)))
                self._ring.after_chunks(0.0, 0.0)
            else:
                yield from self._iterate(sizes)
        finally:
            self._is_open = False
            self._gradients.release()

    def _iterate(self, sizes: Sequence[float]) -> Iterator[int]:
        gradients, pace, total = self._gradients, self.pace, len(sizes)
        gradients.begin()
        # A device works behind its host, so only a wait shows how long the chunks take.
        if is_slow := pace.is_slow if self._ring is None else self._ring.has_deadline:
            gradients.wait_for_device()
        began, num_planned, finished = self._clock(), pace.num_chunks(total), list[float]()

        def meet(index: int, *, has_left: bool) -> _Standing:
            if gradients.have_changed():
                finished.append(sizes[index])
            if is_slow and not has_left:
                gradients.wait_for_device()
            seconds = self._clock() - began
            is_due = len(finished) >= num_planned or pace.is_overdue(num_planned, total, seconds)
            if self._ring is not None:
                is_due = not self._ranks.rank and self._ring.has_closed(seconds / (total - len(left)))
            state = gradients.is_local, gradients.has_earlier, gradients.needs_own_reduction
            own = _Standing(len(finished), sum(finished), sum(sizes), is_due and not self._ranks.rank, has_left, *state)
            return _Standing(*self._ranks.add_up(own, LEAVING_SECONDS + seconds if has_left else None))

        left, is_due = deque(range(total)), False
        while True:
            # If it must go on although the time is up, the last index makes the script synchronize.
            index = left.pop() if is_due else left.popleft()
            try:
                yield index
            except GeneratorExit:
                try:
                    if not self._is_closed:
                        self._finish(meet(index, has_left=True), total - len(left), total, began)
                except Exception as error:  # Python would only print it
                    self._error = error
                raise
            site = meet(index, has_left=False)
            is_due |= bool(site.is_due and site.finished)
            if not left or site.has_left or (is_due and not site.needs_own_reduction):
                break
        self._finish(site, total - len(left), total, began)

    def _finish(self, site: _Standing, num_started: int, total: int, began: float) -> None:
        if not self._gradients.can_finish:
            raise refusal(UNREDUCED)
        share = site.finished / site.whole if site.finished else 1.0
        self._gradients.finish(1 / share, may_differ=bool(site.is_local or (site.has_earlier and share != 1)))
        self.pace.add_loop(self._clock() - began, num_started / total)
        if not site.has_earlier:  # the script has discarded their gradients, for instance after an exception
            del self._loops[self._num_applied :]
        self._loops.append((total, StepWork(share, num_started / total, round(site.num_finished / self._ranks.size))))
        if self._ring is not None:
            self._ring.after_chunks(share * bool(site.finished), num_started / total)

    @property
    def work(self) -> StepWork:
        """The work of the current step. Its loops count by their lengths."""
        if not (total := sum(length for length, _ in self._loops)):
            return StepWork()
        share = sum(length * each.share for length, each in self._loops) / total
        started = sum(length * each.started for length, each in self._loops) / total
        return StepWork(share, started, sum(each.num_chunks for _, each in self._loops))

    def end_step(self) -> StepWork:
        work, now = self.work, self._clock()
        if work.started:
            self.pace.end_step(now - self._stepped_at, work.share)
        self._loops, self._num_applied, self._stepped_at = [], 0, now
        return work

    def begin_step(self, step: int, pacemaker: Pacemaker | None) -> None:
        self.pace.begin_step(step, None if self._ranks.rank else pacemaker, time.monotonic())

    def close(self) -> None:
        self._is_closed = True
