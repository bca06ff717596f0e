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


class CallSums:
    """vector: the memory that the script shares with the daemon. neighbors: returns the sums of all scripts of this daemon."""

    def __init__(self, slot: int, transport: Transport, neighbors: Callable[[], Mapping[int, CallSums]]) -> None:
        self.vector = torch.zeros(0)
        self._slot = slot
        self._transport = transport
        self._neighbors = neighbors
        self._remote = VectorSum(slot, transport)
        self._lock = asyncio.Lock()  # all remote sums use the same memory
        self._kept: dict[Position, tuple[Tensor, int]] = {}  # each with the factor that makes it the sum
        self._local: tuple[Close, asyncio.Future[Tensor] | None] | None = None
        self._spare: Tensor | None = None  # the memory of the last local sum
        self._last: Tensor | None = None  # that of the last remote one

    async def add_up(self, position: Position, close: Close) -> None:
        """All-reduce the vector. If that fails, there is no sum for this position."""
        neighbors, size = self._neighbors(), close.size[0]
        if neighbors.keys() >= {*close.weights, *close.receivers}:
            await asyncio.sleep(0)  # until all of them have seen the decision
            if (shared := neighbors[close.owners[0]].sum_of_neighbors(close)) is not None:
                self._keep(position, await asyncio.shield(shared), 1)
            return
        async with self._lock:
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
            neighbors[close.owners[0]]._local = close, None

    def sum_of_neighbors(self, close: Close) -> asyncio.Future[Tensor] | None:
        """Return the sum of vectors that are all in this process. It is computed once for all scripts. None: one has refused."""
        if self._local is None or self._local[0] != close:
            neighbors, size = self._neighbors(), close.size[0]
            is_free = self._spare is not None and all(
                kept is not self._spare for each in neighbors.values() for kept, _ in each._kept.values()
            )
            if self._spare is None or not is_free or self._spare.numel() != size:
                self._spare = torch.empty(size)
            vectors = [neighbors[owner].vector[:size] for owner in close.owners]
            self._local = close, asyncio.ensure_future(asyncio.to_thread(_add, vectors, self._spare))
        return self._local[1]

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
