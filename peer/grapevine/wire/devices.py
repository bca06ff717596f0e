"""Lets the formats compute on the device of a model, while their payloads are in host memory. Nothing here waits for the device."""

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor


def beside(values: Tensor, other: Tensor) -> Tensor:
    """Return `values` on the device of another tensor. It is the same object if it is there already."""
    if values.device == other.device:
        return values
    if not values.is_cpu:
        return values.to(other.device)
    # A copy from pageable memory would synchronize.
    return torch.empty_like(values, pin_memory=True).copy_(values).to(other.device, non_blocking=True)


class Segments:
    """Consecutive, non-empty parts of a vector. On the CPU, numpy handles them several times as fast as torch.

    Args:
        bounds: 0, and the end of each part.
        like: A tensor on the device of the vectors.
    """

    def __init__(self, bounds: NDArray[np.int64], like: Tensor) -> None:
        self._starts, self._sizes = bounds[:-1], np.diff(bounds)
        self._index: Tensor | None = None  # the part of each element, on an accelerator
        if not like.is_cpu:
            positions = torch.arange(int(bounds[-1]), dtype=torch.int32, device=like.device)
            self._index = torch.bucketize(positions, beside(torch.from_numpy(bounds[1:]).int(), like), right=True)

    def largest(self, values: Tensor) -> Tensor:
        """Return the largest value of each part. The values are not negative."""
        if self._index is None:
            return torch.from_numpy(np.maximum.reduceat(values.numpy(), self._starts))
        return values.new_zeros(len(self._sizes)).scatter_reduce_(0, self._index, values, "amax")

    def spread(self, values: Tensor) -> Tensor:
        """Return a vector in which each element has the value of its part."""
        if self._index is None:
            return torch.from_numpy(values.numpy().repeat(self._sizes))
        return values.index_select(0, self._index)
