"""The large sums of one script that shares calls: it all-reduces them, and keeps them until the script has got that far."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import torch
from torch import Tensor

from grapevine.calls.messages import Position
from grapevine.daemon.vector_sum import VectorSum
from grapevine.sharing.messages import Close
from grapevine.transport.base import ExchangeKey, Transport

#: Sums that the script has not asked for yet take at most so many bytes, except for one. It copies a state if it misses one.
MAX_KEPT_BYTES: Final = 1 << 29
#: The scripts of one daemon get the decision for a sum within so many seconds of each other.
DECISION_SECONDS: Final = 1.0


class _LocalSum:
    """A sum of vectors that are all in this process. It is computed once for all scripts.

    vectors: of the owners that have got the decision. Only these are sure to leave their vectors alone. total: None if it has failed."""

    def __init__(self, close: Close) -> None:
        self.close = close
        self.vectors: dict[int, Tensor] = {}
        self.total: Tensor | None = None
        self.has_ended = asyncio.Event()
        self._timer = asyncio.get_running_loop().call_later(DECISION_SECONDS, self.has_ended.set)

    def add(self, owner: int, vector: Tensor, memory: Callable[[int], Tensor]) -> None:
        """Record the vector of an owner. The last one starts the computation. memory: returns a free vector of this size."""
        self.vectors[owner] = vector
        if sorted(self.vectors) == self.close.owners and not self.has_ended.is_set():
            self._timer.cancel()
            vectors = [self.vectors[owner] for owner in self.close.owners]
            adding = asyncio.get_running_loop().run_in_executor(None, _add, vectors, memory(self.close.size[0]))
            adding.add_done_callback(self._end)

    def _end(self, adding: asyncio.Future[Tensor]) -> None:
        if not adding.cancelled() and adding.exception() is None:
            self.total = adding.result()
        self.vectors.clear()
        self.has_ended.set()


class CallSums:
    """vector: the memory that the script shares with the daemon. neighbors: returns the sums of all scripts of this daemon."""

    def __init__(self, slot: int, transport: Transport, neighbors: Callable[[], Mapping[int, CallSums]]) -> None:
        self.vector = torch.zeros(0)
        self._slot = slot
        self._transport = transport
        self._neighbors = neighbors
        self._remote = VectorSum(slot, transport)
        self._lock = asyncio.Lock()  # all remote sums use the same memory
        self._owners: set[int] = set()  # of the last remote sum
        self._kept: dict[Position, tuple[Tensor, int]] = {}  # each with the factor that makes it the sum
        self._local: _LocalSum | None = None  # the last one in which this script is the first owner
        self._spare: Tensor | None = None  # the memory of the last local sum
        self._last: Tensor | None = None  # that of the last remote one

    async def add_up(self, position: Position, close: Close) -> None:
        """All-reduce the vector. If that fails, there is no sum for this position."""
        neighbors, size = self._neighbors(), close.size[0]
        if not close.owners or (self._slot in close.owners and self.vector.numel() < size):
            self.refuse(close)
            return
        if neighbors.keys() >= {*close.weights, *close.receivers}:
            first = neighbors[close.owners[0]]
            local = first._local_sum(close)
            if self._slot in close.owners:
                local.add(self._slot, self.vector[:size], first._free_memory)
            await local.has_ended.wait()
            if local.total is not None:
                self._keep(position, local.total, 1)
            return
        if self._lock.locked() and not self._owners <= {*close.owners}:
            # An earlier sum may wait for a machine that the others have given up, and its time limit can be long.
            self._transport.advance(ExchangeKey(close.step + 1, 0))
        async with self._lock:
            self._owners = {*close.owners}
            # The next sum can reuse the memory of the last one.
            self._kept = {at: (kept.clone() if kept is self._last else kept, n) for at, (kept, n) in self._kept.items()}
            mean, _ = await self._remote.add_up(close, self.vector[:size] if self._slot in close.owners else None)
            if mean is None:
                self.refuse(close)
            else:
                self._last = mean
                self._keep(position, mean, len(close.owners))

    def refuse(self, close: Close) -> None:
        """Let the exchanges of the others with this machine fail at once."""
        self._transport.advance(ExchangeKey(close.step + 2, 0))
        neighbors = self._neighbors()
        if self._slot in close.owners and close.owners[0] in neighbors:
            local = neighbors[close.owners[0]]._local_sum(close)
            if self._slot not in local.vectors:
                local.has_ended.set()

    def _local_sum(self, close: Close) -> _LocalSum:
        if self._local is None or self._local.close != close:
            self._local = _LocalSum(close)
        return self._local

    def _free_memory(self, size: int) -> Tensor:
        """Return the memory of the last local sum if no script needs that any more, because new memory is slow at first."""
        is_kept = any(kept is self._spare for each in self._neighbors().values() for kept, _ in each._kept.values())
        if self._spare is None or is_kept or self._spare.numel() != size:
            self._spare = torch.empty(size)
        return self._spare

    def _keep(self, position: Position, vector: Tensor, factor: int) -> None:
        if not self._kept or sum(kept.nbytes for kept, _ in self._kept.values()) + vector.nbytes <= MAX_KEPT_BYTES:
            self._kept[position] = vector, factor

    def has(self, position: Position) -> bool:
        return position in self._kept and self._kept[position][0].numel() <= self.vector.numel()

    def deliver(self, position: Position) -> None:
        """Write a sum into the vector of the script, which waits for it."""
        vector, factor = self._kept[position]
        torch.mul(vector, factor, out=self.vector[: vector.numel()])

    def forget_before(self, position: Position) -> None:
        self._kept = {at: kept for at, kept in self._kept.items() if at >= position}


def _add(vectors: Sequence[Tensor], total: Tensor) -> Tensor:
    if len(vectors) == 1:
        return total.copy_(vectors[0])
    torch.add(vectors[0], vectors[1], out=total)
    for vector in vectors[2:]:
        total.add_(vector)
    return total
