"""One large sum of shared calls, as far as the scripts of this daemon take part. It adds up their vectors while they still fill them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor

#: The scripts of one daemon get the decision for a sum within so many seconds of each other.
DECISION_SECONDS: Final = 1.0
#: So many elements are added at once, so that they stay in the cache of the processor.
PIECE: Final = 1 << 17
#: So many elements of all vectors are added or copied on the event loop, because the way through a thread would take longer.
INLINE: Final = 1 << 21


class SumFailed(ValueError):
    """A script has given up its vector, or is late."""


class HostSum:
    """senders: the scripts whose vectors count. grace: by how many seconds one may be later than the first.

    listeners: get each range of the result as soon as it is known, with the factor that makes it the sum. on_failure: stops all that still
    reads the vectors. result: a future with the whole result and its factor; None if it has failed."""

    def __init__(self, senders: Sequence[int], size: int, grace: float) -> None:
        self.listeners: list[Callable[[Tensor, slice, int], object]] = []
        self.on_failure: Callable[[], object] = lambda: None
        self._events = asyncio.get_running_loop()
        self.result: asyncio.Future[tuple[Tensor, int] | None] = self._events.create_future()
        self.senders = senders
        self._size, self._grace = size, grace
        self._vectors: dict[int, Tensor] = {}
        self._filled = dict.fromkeys(senders, 0)
        self._num_added = 0
        self._has_changed = asyncio.Event()
        self._began_at, self._deadline = self._events.time(), math.inf
        self._timer = self._events.call_later(DECISION_SECONDS, self.fail)

    def begin(self, seconds: float) -> None:
        """Record that the gate has got the decision. seconds: the time limit for the vectors."""
        self._timer.cancel()
        self._deadline = min(self._deadline, self._events.time() + seconds)

    def fill(self, sender: int, vector: Tensor, stop: int) -> None:
        """Record that the elements of a vector before `stop` are complete."""
        if sender not in self._filled or self.result.done():
            return
        self._vectors[sender], self._filled[sender], now = vector, stop, self._events.time()
        if stop >= self._size:
            self._deadline = min(self._deadline, now + max(self._grace, now - self._began_at))
        self._has_changed.set()

    def lacks(self, sender: int) -> bool:
        """Return whether a script has yet to fill its vector."""
        return self._filled.get(sender, self._size) < self._size

    def fail(self) -> None:
        if not self.result.done():
            self.end(None)
            self.on_failure()

    def end(self, result: tuple[Tensor, int] | None) -> None:
        if not self.result.done():
            self._timer.cancel()
            self._vectors = {}
            self.result.set_result(result)
            self._has_changed.set()

    def publish(self, vector: Tensor, part: slice, factor: int) -> None:
        for listener in () if self.result.done() else self.listeners:
            listener(vector, part, factor)

    async def add_up(self, stop: int, total: Tensor | None, most: int = 0) -> tuple[Tensor, int]:
        """Add up the elements before `stop`, and further complete ones before `most`. Return (the vector with the sum, up to where it is
        valid). total: memory for it; None if there is only one sender. Raises SumFailed."""
        while not self.result.done() and min(self._filled.values()) < stop:
            self._has_changed.clear()
            if self._events.time() >= self._deadline:
                raise SumFailed
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._deadline):
                    await self._has_changed.wait()
        vectors = [self._vectors[each] for each in self.senders] if not self.result.done() else []
        stop = max(stop, min(most, *self._filled.values()))
        if vectors and total is not None and len(vectors) * (stop - self._num_added) <= INLINE:
            _add(vectors, total, self._num_added, stop)
        elif vectors and total is not None:
            await asyncio.to_thread(_add, vectors, total, self._num_added, stop)
        if self.result.done():  # a script may have changed its vector meanwhile
            raise SumFailed
        self._num_added = stop
        return vectors[0] if total is None else total, stop


def _add(vectors: Sequence[Tensor], total: Tensor, start: int, stop: int) -> None:
    """Add in float32."""
    for at in range(start, stop, PIECE):
        part = slice(at, min(at + PIECE, stop))
        first, *others = (each[part] for each in vectors)
        out = total[part]
        if others and first.dtype is others[0].dtype is torch.float32:
            torch.add(first, others.pop(0), out=out)
        else:
            out.copy_(first)
        for each in others:
            out.add_(each)
