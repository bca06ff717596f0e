"""Flattens gradients into the vector of an all-reduce, and copies the result back."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from grapevine.protocols.shared_calls.messages import SMALL_BYTES, STREAMED_BYTES
from grapevine.system.torch_internals import copy_each, views_like

#: The original `Tensor.grad` descriptor, which bypasses the property that placeholders.py installs on `Parameter.grad`.
GRAD: Final[Any] = Tensor.grad

Gradients: TypeAlias = dict[Tensor, Tensor]


class GradientLayout:
    """The position of each gradient in a flat vector.

    The gradients are followed by one flag per parameter, which is positive if the parameter has a gradient.

    Attributes:
        parameters: The parameters in reverse order, which approximates the order of the backward pass.
        stops: The end offset of each gradient.
        size: The number of elements, including the flags.
        dtype: The vector's dtype.
        device: The device of the parameters, or None if they are on several devices.
        is_streamed: Whether to all-reduce in buckets, which needs a large vector on a single device.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.parameters = parameters[::-1]
        self.stops = [*accumulate(each.numel() for each in self.parameters)]
        self.size = self.stops[-1] + len(parameters)
        is_bfloat16 = 4 * self.size > SMALL_BYTES and all(each.dtype is torch.bfloat16 for each in parameters)
        self.dtype = torch.bfloat16 if is_bfloat16 else torch.float32
        devices = {each.device for each in parameters}
        self.device = devices.pop() if len(devices) == 1 else None
        self.is_streamed = 4 * self.size > STREAMED_BYTES and self.device is not None

    def flags(self, vector: Tensor) -> Tensor:
        return vector[self.stops[-1] :]

    def write_flags(self, gradients: Mapping[Tensor, Tensor], vector: Tensor, value: float = 1.0) -> None:
        """Set the flag of each parameter to `value` if it has a gradient, and to 0 otherwise.

        This avoids a host-to-device copy, which would hold up later copies until the backward pass ends.
        """
        flags = self.flags(vector).fill_(value)
        for number, each in enumerate(self.parameters):
            if each not in gradients:
                flags[number].zero_()

    def write(self, gradients: Mapping[Tensor, Tensor], vector: Tensor, numbers: range) -> None:
        """Copy the gradients of the parameters with these indices into the vector. Missing gradients become zeros."""
        targets, sources = [], []
        parameters = self.parameters[numbers.start : numbers.stop]
        start = self.stops[numbers.start - 1] if numbers.start else 0
        for each, view in zip(parameters, views_like(vector[start:], parameters), strict=True):
            if (gradient := gradients.get(each)) is None:
                view.zero_()
            else:
                targets.append(view)
                sources.append(gradient)
        _copy(targets, sources)

    def add_to_grad(self, vector: Tensor, flags: Sequence[float], spare: Mapping[Tensor, Tensor]) -> None:
        """Add an all-reduced vector to `.grad`.

        Args:
            vector: The flat gradients.
            flags: Nonzero for each parameter that has a gradient.
            spare: Tensors that may be reused as `.grad`, by parameter.
        """
        targets, sources = [], []
        for each, view, flag in zip(self.parameters, views_like(vector, self.parameters), flags, strict=True):
            if not flag:
                continue
            if (old := GRAD.__get__(each)) is not None:
                old.add_(view.to(old.device))
            else:
                targets.append(spare[each] if each in spare else torch.empty_like(each))
                sources.append(view)
                GRAD.__set__(each, targets[-1])
        _copy(targets, sources)


def _copy(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copy many tensors with few kernels. They are grouped by dtype, because a fused CUDA copy needs uniform sources and targets."""
    groups = defaultdict[object, list[int]](list)
    for number, (target, source) in enumerate(zip(targets, sources, strict=True)):
        if target.device == source.device:
            groups[target.device, target.dtype, source.dtype].append(number)
        else:
            target.copy_(source)
    for numbers in groups.values():
        copy_each([targets[each] for each in numbers], [sources[each] for each in numbers])
