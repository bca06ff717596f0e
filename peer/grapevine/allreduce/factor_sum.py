"""PowerSGD (`--compress`) for tasks and loader sharding: two small all-reduces of factors replace that of the gradient.

Both belong to one `AllReducePlan`, so the leader retries both if a peer is lost. A script runs the codec (low_rank.py) on its own device.
A task keeps its gradient and optimizer in the daemon, so its codec runs here.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

import torch
from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan
from grapevine.allreduce.low_rank import LowRankCodec
from grapevine.allreduce.rounding import FINE_BLOCK
from grapevine.allreduce.vector_sum import MAX_KINDS, THREAD_ELEMENTS, VectorAllReduce
from grapevine.transport.base import Transport

#: Error-feedback residuals are dropped if they go unused for this many steps, for instance because the peer was idle.
MAX_AGE: Final = 64

type Project = Callable[[Tensor], Awaitable[Tensor | None]]


class LowRankAllReduce:
    """All-reduces a gradient as low-rank factors. It replaces `VectorAllReduce` if the leader's `AllReducePlan` includes shapes.

    Args:
        slot: This peer's id.
        transport: The connections to the other peers.
        ratio: The compression ratio.
        project: Sends the reduced first factors to the script, and returns its second factors. None for a task.
    """

    def __init__(self, slot: int, transport: Transport, ratio: float, project: Project | None = None) -> None:
        self._slot = slot
        self._ratio = ratio
        self.project = project
        # Each all-reduce has its own buffer, so the second can start while stragglers still receive the first.
        self._sums = VectorAllReduce(slot, transport), VectorAllReduce(slot, transport)
        self._codecs: dict[object, tuple[int, LowRankCodec]] = {}  # each with the step in which it was last used

    async def all_reduce(self, close: AllReducePlan, vector: Tensor | None) -> tuple[Tensor | None, int | None]:
        """Compute the compressed weighted mean of the peers' gradients.

        A failed or retried all-reduce drops the residuals, because its gradient was already added to them.

        Args:
            close: The participants, weights and shapes.
            vector: This peer's input, or None if it only receives the result.

        Returns:
            (mean, None) on success, or (None, the id of the peer that failed).
        """
        size, num_exact = close.size
        weight = close.weights.get(self._slot)
        shapes = (*close.shapes, (num_exact,))
        sizes = [math.prod(shape) for shape in shapes]
        key = (close.kind, shapes)
        sizes_match = self.project is not None or sum(sizes) == size
        shapes_are_valid = all(side >= 0 for shape in shapes for side in shape)
        lacks_input = weight and (vector is None or vector.numel() != size)
        if not sizes_match or not shapes_are_valid or lacks_input:
            return None, self._slot
        if self.project is not None:
            return await self._reduce_for_script(
                close, LowRankCodec(shapes, self._ratio), vector if weight else None, self.project
            )
        last = self._codecs.pop(key, None)
        codec = last[1] if last and 0 < close.step - last[0] <= MAX_AGE else LowRankCodec(shapes, self._ratio)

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

        first, second = (torch.empty(size, device="cpu") for size in codec.sizes)
        await work(begin, first)
        total, lost = await self._all_reduce(close, 0, first, len(first))
        if total is not None:
            await work(project, total, second)
            total, lost = await self._all_reduce(close, 1, second, codec.sizes[1] - codec.num_exact)
        if total is None:
            return None, lost
        mean = torch.empty(size, device="cpu")
        await work(expand, total, mean)
        self._codecs = dict([*self._codecs.items(), (key, (close.step, codec))][-MAX_KINDS:])
        return mean, None

    async def _reduce_for_script(
        self, close: AllReducePlan, codec: LowRankCodec, vector: Tensor | None, project: Project
    ) -> tuple[Tensor | None, int | None]:
        """Run both all-reduces for a script, which computes the factors itself.

        The input starts with the first factors. The result holds the first factors, the second factors and one extra element. A peer
        without samples (`vector` is None) does not have to wait for its script.
        """
        if sum(codec.sizes) + 1 != close.size[0]:
            return None, self._slot
        result = torch.zeros(close.size[0], device="cpu")
        first, second, _ = result.split_with_sizes([*codec.sizes, 1])
        mean, lost = await self._all_reduce(close, 0, first if vector is None else vector[: len(first)], len(first))
        if mean is None:
            return None, lost
        first.copy_(mean)
        own = second if vector is None else await project(first)
        if own is None:
            return None, self._slot
        mean, lost = await self._all_reduce(close, 1, own, len(second) - codec.num_exact)
        if mean is None:
            return None, lost
        second.copy_(mean)
        return result, None

    async def _all_reduce(
        self, close: AllReducePlan, number: int, factors: Tensor, num_rounded: int
    ) -> tuple[Tensor | None, int | None]:
        """All-reduce the first (`number` 0) or second (1) factors. Only the leading `num_rounded` elements are quantized."""
        if not len(factors):
            return factors, None
        # Pad the vector so that each peer gets at least one quantization block to reduce.
        padded = torch.cat([factors, torch.zeros(max(FINE_BLOCK * len(close.owners) - len(factors), 0), device="cpu")])
        size = len(padded), len(padded) - num_rounded
        part = close._replace(attempt=2 * close.attempt + number, size=size, wire="factors")
        mean, lost = await self._sums[number].all_reduce(part, padded)
        return None if mean is None else mean[: len(factors)], lost
