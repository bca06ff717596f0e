"""The place of each gradient in the vector of an all-reduce."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from grapevine.protocols.shared_calls.messages import SMALL_BYTES, STREAMED_BYTES
from grapevine.system.torch_internals import copy_each, views_like

#: `Tensor.grad`, also while `Parameter.grad` is replaced.
GRAD: Final[Any] = Tensor.grad

Gradients: TypeAlias = dict[Tensor, Tensor]


class Layout:
    """The parameters come in reverse order, which is about that of the backward pass. Then follows one flag for each: it is above 0 if
    the parameter has a gradient.

    stops: where each parameter ends. device: of all parameters; None if they have several. is_streamed: whether buckets pay."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.parameters = parameters[::-1]
        self.stops = [*accumulate(each.numel() for each in self.parameters)]
        self.size = self.stops[-1] + len(parameters)
        is_half = 4 * self.size > SMALL_BYTES and all(each.dtype is torch.bfloat16 for each in parameters)
        self.dtype = torch.bfloat16 if is_half else torch.float32
        devices = {each.device for each in parameters}
        self.device = devices.pop() if len(devices) == 1 else None
        self.is_streamed = 4 * self.size > STREAMED_BYTES and self.device is not None

    def flags(self, vector: Tensor) -> Tensor:
        return vector[self.stops[-1] :]

    def write_flags(self, gradients: Mapping[Tensor, Tensor], vector: Tensor, value: float = 1.0) -> None:
        """It copies nothing from the host, because later copies would wait behind that one until the backward pass has ended."""
        flags = self.flags(vector).fill_(value)
        for number, each in enumerate(self.parameters):
            if each not in gradients:
                flags[number].zero_()

    def write(self, gradients: Mapping[Tensor, Tensor], vector: Tensor, numbers: range) -> None:
        """Copy the gradients of the parameters with these numbers into a vector. A missing one is zero."""
        targets, sources = [], []
        parameters, start = (
            self.parameters[numbers.start : numbers.stop],
            numbers.start and self.stops[numbers.start - 1],
        )
        for each, view in zip(parameters, views_like(vector[start:], parameters), strict=True):
            if (gradient := gradients.get(each)) is None:
                view.zero_()
            else:
                targets.append(view)
                sources.append(gradient)
        _copy(targets, sources)

    def add_to_grad(self, vector: Tensor, flags: Sequence[float], spare: Mapping[Tensor, Tensor]) -> None:
        """Add a sum to `.grad`. spare: gradients whose memory is free."""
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
    """Copy many tensors with few kernels. On CUDA, each of these needs a single type for its targets and one for its sources."""
    groups = defaultdict[object, list[int]](list)
    for number, (target, source) in enumerate(zip(targets, sources, strict=True)):
        if target.device == source.device:
            groups[target.device, target.dtype, source.dtype].append(number)
        else:
            target.copy_(source)
    for numbers in groups.values():
        copy_each([targets[each] for each in numbers], [sources[each] for each in numbers])
