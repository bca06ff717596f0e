"""The intra-host stage of a large all-reduce in the default engine.

The daemon sums the vectors of its local script processes while they are still writing them.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor

#: The scripts of one daemon receive the leader's decision for an all-reduce within this many seconds of each other.
DECISION_SECONDS: Final = 1.0
#: The number of elements that are summed at a time, so that they stay in the CPU cache.
CHUNK_ELEMENTS: Final = 1 << 17
#: Up to this many elements in total are summed or copied on the event loop, because handing them to a thread would take longer.
INLINE: Final = 1 << 21


class ReduceFailed(ValueError):
    """A script aborted the all-reduce or missed its deadline."""


class HostReduce:
    """Incrementally sums the vectors of this host's scripts for one all-reduce.

    Args:
        senders: The ids of the scripts that contribute.
        size: The number of elements in each vector.
        grace: The minimum time to wait for the other scripts after the first one finishes, in seconds.

    Attributes:
        listeners: Called for each completed range of the result, with the factor that scales it to the sum.
        on_failure: Called on failure, to stop everything that still reads the vectors.
        result: Resolves to the full result and its scale factor, or to None on failure.
    """

    def __init__(self, senders: Sequence[int], size: int, grace: float) -> None:
        self.listeners: list[Callable[[Tensor, slice, int], object]] = []
        self.on_failure: Callable[[], object] = lambda: None
        self._events = asyncio.get_running_loop()
        self.result: asyncio.Future[tuple[Tensor, int] | None] = self._events.create_future()
        self.senders = senders
        self._size = size
        self._grace = grace
        self._vectors: dict[int, Tensor] = {}
        self._filled = dict.fromkeys(senders, 0)
        self._num_added = 0
        self._has_changed = asyncio.Event()
        self._began_at = self._events.time()
        self._deadline = math.inf
        self._timer = self._events.call_later(DECISION_SECONDS, self.fail)

    def begin(self, seconds: float) -> None:
        """Record that the node leader received the decision, and give the scripts `seconds` to complete their vectors."""
        self._timer.cancel()
        self._deadline = min(self._deadline, self._events.time() + seconds)

    def fill(self, sender: int, vector: Tensor, stop: int) -> None:
        """Record that the elements of a vector before `stop` are complete."""
        if sender not in self._filled or self.result.done():
            return
        self._vectors[sender] = vector
        self._filled[sender] = stop
        now = self._events.time()
        if stop >= self._size:
            self._deadline = min(self._deadline, now + max(self._grace, now - self._began_at))
        self._has_changed.set()

    def lacks(self, sender: int) -> bool:
        """Return whether a script has yet to fill its vector."""
        return self._filled.get(sender, self._size) < self._size

    def fail(self) -> None:
        """Abort the all-reduce, unless it already ended."""
        if not self.result.done():
            self.end(None)
            self.on_failure()

    def end(self, result: tuple[Tensor, int] | None) -> None:
        """Resolve `result` and release the vectors. Only the first call has an effect."""
        if not self.result.done():
            self._timer.cancel()
            self._vectors = {}
            self.listeners = []  # they refer to this object, and that cycle would keep the result in memory
            self.result.set_result(result)
            self._has_changed.set()

    def publish(self, vector: Tensor, part: slice, factor: int) -> None:
        """Pass a completed range of the result to the listeners."""
        if self.result.done():
            return
        for listener in self.listeners:
            listener(vector, part, factor)

    async def all_reduce(self, stop: int, total: Tensor | None, most: int = 0) -> tuple[Tensor, int]:
        """Wait until all scripts have written the elements before `stop`, and sum them.

        Args:
            stop: The end of the required range.
            total: The output buffer, or None if there is only one sender.
            most: Also sum elements up to this index if they are ready.

        Returns:
            The vector that holds the sum, and the index up to which it is valid.

        Raises:
            ReduceFailed: A script aborted or missed the deadline.
        """
        while not self.result.done() and min(self._filled.values()) < stop:
            self._has_changed.clear()
            if self._events.time() >= self._deadline:
                raise ReduceFailed
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._deadline):
                    await self._has_changed.wait()
        vectors = [self._vectors[each] for each in self.senders] if not self.result.done() else []
        stop = max(stop, min(most, *self._filled.values()))
        if vectors and total is not None:
            if len(vectors) * (stop - self._num_added) <= INLINE:
                _add(vectors, total, self._num_added, stop)
            else:
                await asyncio.to_thread(_add, vectors, total, self._num_added, stop)
        if self.result.done():  # a script may have changed its vector meanwhile
            raise ReduceFailed
        self._num_added = stop
        return vectors[0] if total is None else total, stop


def _add(vectors: Sequence[Tensor], total: Tensor, start: int, stop: int) -> None:
    """Write the sum of a range of the vectors into `total`, accumulating in float32."""
    for at in range(start, stop, CHUNK_ELEMENTS):
        part = slice(at, min(at + CHUNK_ELEMENTS, stop))
        first, *others = (each[part] for each in vectors)
        out = total[part]
        if others and first.dtype is others[0].dtype is torch.float32:
            torch.add(first, others.pop(0), out=out)
        else:
            out.copy_(first)
        for each in others:
            out.add_(each)
