"""PowerSGD for loader sharding. The codec (allreduce/low_rank.py) runs on the device, and the daemon all-reduces its two vectors."""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Reducer, Shapes
from grapevine.allreduce.low_rank import LowRankCodec


class Factors:
    """The low-rank factors of one optimizer's gradients.

    Each step calls `write`, then `project` for each request of the daemon, and then `read`.

    Attributes:
        vector: Shared memory with this peer's first factors, room for the second factors, and a flag that is 1. After an all-reduce,
            the daemon stores the means of both factors here and clears the flag.
        scratch: Shared memory for `project`: the mean of the first factors, followed by this peer's second factors.
    """

    def __init__(self, shapes: Shapes, num_exact: int, ratio: float, adder: Reducer) -> None:
        self._shapes, self._codec = shapes, LowRankCodec((*shapes, (num_exact,)), ratio)
        self.vector, self.scratch = adder.allocate(sum(self._codec.sizes) + 1), adder.allocate(sum(self._codec.sizes))
        self._first, self._second = slice(self._codec.sizes[0]), slice(self._codec.sizes[0], len(self.scratch))
        self._tensors: list[Tensor] = []
        self._projected: Tensor | None = None  # the first mean of the last request

    def write(self, gradient: Tensor, exact: Tensor, weight: float) -> None:
        """Compute the first factors.

        Args:
            gradient: The flat gradient, on the device.
            exact: The values that are sent uncompressed, on the host.
            weight: The gradient's weight in the mean, usually its number of samples.
        """
        parts = gradient.split_with_sizes([*map(math.prod, self._shapes)])
        self._tensors = [*(part.view(shape) for part, shape in zip(parts, self._shapes, strict=True)), exact]
        self._projected, self.vector[-1] = None, 1.0
        if weight:  # with this scale, a residual keeps its effect if the shards change
            self._codec.load(self._tensors, 1 / weight)
        self._download(self._codec.write_first, self.vector[self._first])

    def project(self) -> None:
        self._projected = self.scratch[self._first].clone()
        self._codec.read_first(self._projected, self._tensors[0].device)
        self._download(self._codec.write_second, self.scratch[self._second])

    def read(self) -> None:
        """Decompress the all-reduced factors into the tensors passed to `write`. Leave them local if no all-reduce took place."""
        first, second, device = self.vector[self._first], self.vector[self._second], self._tensors[0].device
        if self.vector[-1] or self._projected is None or not self._projected.equal(first):
            self._codec.unload()
            if self.vector[-1]:
                return
            self._codec.read_first(first, device)
        is_finite = math.isfinite(second[: -len(exact := self._tensors[-1])].sum())
        with torch.autocast(device.type, enabled=False):
            self._codec.read_second(second.to(device), self._tensors[:-1], is_finite=is_finite)
        exact.copy_(second[-len(exact) :])

    def _download(self, write: Callable[[Tensor], object], target: Tensor) -> None:
        like = self._tensors[0]
        with torch.autocast(like.device.type, enabled=False):
            write(flat := like.new_empty(len(target)))
        target.copy_(flat)
