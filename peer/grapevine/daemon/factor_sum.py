"""`--compress` for tasks and split loaders: two small all-reduces (sharing/low_rank.py) stand for that of a gradient.

Both belong to one `Close`, so the leader repeats both if a machine is lost. The codec runs in the daemon, on the processor."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from grapevine.daemon.vector_sum import MAX_KINDS, THREAD_ELEMENTS, VectorSum
from grapevine.sharing.low_rank import LowRank
from grapevine.sharing.messages import Close
from grapevine.sharing.rounding import FINE_BLOCK
from grapevine.transport.base import Transport

#: Residuals are forgotten after so many steps without their sum, for instance because the machine has rested.
MAX_AGE: Final = 64


class FactorSum:
    """Like `VectorSum`, for a `Close` with shapes. ratio: of `--compress`."""

    def __init__(self, slot: int, transport: Transport, ratio: float) -> None:
        self._slot, self._ratio = slot, ratio
        # Each all-reduce has its own memory, so that the second one need not wait until late machines have the first one.
        self._sums = VectorSum(slot, transport), VectorSum(slot, transport)
        self._codecs: dict[object, tuple[int, LowRank]] = {}  # each with the step of its last sum

    async def add_up(self, close: Close, vector: Tensor | None) -> tuple[Tensor | None, int | None]:
        """As in `VectorSum`. A sum that fails or is repeated loses the residuals, because they contain its gradient already."""
        (size, num_exact), weight = close.size, close.weights.get(self._slot)
        shapes = (*close.shapes, (num_exact,))
        sizes, key = [*map(math.prod, shapes)], (close.kind, shapes)
        is_valid = sum(sizes) == size and all(side >= 0 for shape in shapes for side in shape)
        if not is_valid or (weight and (vector is None or vector.numel() != size)):
            return None, self._slot
        last = self._codecs.pop(key, None)
        codec = last[1] if last and 0 < close.step - last[0] <= MAX_AGE else LowRank(shapes, self._ratio)

        def tensors(flat: Tensor) -> list[Tensor]:
            return [part.view(shape) for part, shape in zip(flat.split_with_sizes(sizes), shapes, strict=True)]

        def begin(factors: Tensor) -> None:
            if weight and vector is not None:  # with this scale, a residual keeps its effect if the shards change
                codec.load(tensors(vector), sum(close.weights.values()) / weight)
            codec.write_first(factors)

        def project(total: Tensor, factors: Tensor) -> None:
            codec.read_first(total)
            codec.write_second(factors)

        def expand(total: Tensor, mean: Tensor) -> None:
            is_finite = math.isfinite(total[: codec.sizes[1] - num_exact].sum())
            codec.read_second(total, tensors(mean), is_finite=is_finite)

        async def work(function: Callable[..., None], *vectors: Tensor) -> None:
            if size > THREAD_ELEMENTS:
                await asyncio.to_thread(function, *vectors)
            else:
                function(*vectors)

        # Each owner needs a block.
        first, second = (torch.empty(max(each, FINE_BLOCK * len(close.owners))) for each in codec.sizes)
        await work(begin, first)
        total, lost = await self._all_reduce(close, 0, first, len(first)) if codec.sizes[0] else (first, None)
        if total is not None:
            await work(project, total, second)
            total, lost = await self._all_reduce(close, 1, second, codec.sizes[1] - codec.num_exact)
        if total is None:
            return None, lost
        await work(expand, total, mean := torch.empty(size))
        self._codecs = dict([*self._codecs.items(), (key, (close.step, codec))][-MAX_KINDS:])
        return mean, None

    async def _all_reduce(
        self, close: Close, number: int, factors: Tensor, num_rounded: int
    ) -> tuple[Tensor | None, int | None]:
        size = len(factors), len(factors) - num_rounded
        part = close._replace(attempt=2 * close.attempt + number, size=size, wire="factors")
        return await self._sums[number].add_up(part, factors)
