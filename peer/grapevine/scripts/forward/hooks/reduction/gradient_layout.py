"""Flattens gradients into the vector of an all-reduce, and copies the result back."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, compress
from operator import attrgetter, not_
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.scripts.forward.protocol.messages import SMALL_BYTES, STREAMED_BYTES
from grapevine.scripts.system.torch_internals import add_each
from grapevine.sites.torch_internals import copy_each
from grapevine.training.torch_internals import views_like

#: The original `Tensor.grad` descriptor, which bypasses the property that placeholders.py installs on `Parameter.grad`.
GRAD: Final[Any] = Tensor.grad
#: Creating a view takes longer than copying a small gradient. So the views of this many CPU vectors up to this size are kept.
NUM_CACHED_VECTORS: Final = 4
CACHED_VECTOR_BYTES: Final = 1 << 23

#: Gradients by the id of their parameter, because hashing a tensor runs Python code.
type Gradients = dict[int, Tensor]
type _Metadata = tuple[tuple[torch.Size, torch.dtype, torch.device], ...]

_metadata_of: Final = attrgetter("shape", "dtype", "device")
_kind_of: Final = attrgetter("dtype", "device")


def get_grads(parameters: Iterable[Tensor]) -> list[Any]:
    """Return each parameter's gradient or None, without triggering an all-reduce."""
    return [*map(GRAD.__get__, parameters)]


def set_grads(parameters: Iterable[Tensor], gradients: Iterable[Tensor | None]) -> None:
    """Assign each parameter's gradient, without triggering an all-reduce."""
    list(map(GRAD.__set__, parameters, gradients, strict=False))


class VectorFormat:
    """The part of a `GradientLayout` that later steps can reuse. It keeps no parameter alive.

    Args:
        metadata: The shape, dtype and device of each parameter.
    """

    def __init__(self, metadata: _Metadata) -> None:
        shapes, dtypes, devices = zip(*metadata, strict=True)
        self.stops: list[int] = [*accumulate(map(math.prod, shapes))]
        self.size = self.stops[-1] + len(shapes)
        is_bfloat16 = 4 * self.size > SMALL_BYTES and set(dtypes) == {torch.bfloat16}
        self.dtype = torch.bfloat16 if is_bfloat16 else torch.float32
        self.device: torch.device | None = devices[0] if len(set(devices)) == 1 else None
        self._views: dict[tuple[int, torch.dtype], Sequence[Tensor]] = {}  # the most recently used is last

    def views(self, vector: Tensor, parameters: Sequence[Tensor], part: slice) -> Sequence[Tensor]:
        """Return the views of a vector that hold the gradients of `parameters[part]`."""
        if not vector.is_cpu or vector.nbytes > CACHED_VECTOR_BYTES:
            return views_like(vector[self.stops[part.start - 1] if part.start else 0 :], parameters[part])
        key = vector.data_ptr(), vector.dtype
        views = self._views[key] = self._views.pop(key, ()) or views_like(vector, parameters)
        if len(self._views) > NUM_CACHED_VECTORS:
            del self._views[next(iter(self._views))]
        return views[part]


class GradientLayout:
    """The position of each gradient in a flat vector.

    The gradients are followed by one flag per parameter, which is positive if the parameter has a gradient.

    Args:
        parameters: Distinct parameters.
        format_of: `VectorFormat`, or a cache of it.

    Attributes:
        parameters: The parameters in reverse order, which approximates the order of the backward pass.
        ids: Their keys in `Gradients`.
        stops: The end offset of each gradient.
        size: The number of elements, including the flags.
        dtype: The vector's dtype.
        device: The device of the parameters, or None if they are on several devices.
        is_streamed: Whether to all-reduce in buckets, which needs a large vector on a single device.
    """

    def __init__(
        self, parameters: Sequence[Tensor], format_of: Callable[[_Metadata], VectorFormat] = VectorFormat
    ) -> None:
        self.parameters = parameters[::-1]
        self.ids = [*map(id, self.parameters)]
        self._format = format_of(tuple(map(_metadata_of, self.parameters)))
        self.stops = self._format.stops
        self.size = self._format.size
        self.dtype = self._format.dtype
        self.device = self._format.device
        self.is_streamed = 4 * self.size > STREAMED_BYTES and self.device is not None

    def flags(self, vector: Tensor) -> Tensor:
        return vector[self.stops[-1] :]

    def write_flags(self, gradients: Gradients, vector: Tensor, value: float = 1.0) -> None:
        """Set the flag of each parameter to `value` if it has a gradient, and to 0 otherwise.

        This avoids a host-to-device copy, which would hold up later copies until the backward pass ends.
        """
        flags = self.flags(vector).fill_(value)
        for number, key in enumerate(self.ids):
            if key not in gradients:
                flags[number].zero_()

    def write(self, gradients: Gradients, vector: Tensor, part: slice = slice(None)) -> None:
        """Copy the gradients of `parameters[part]` into the vector. Missing gradients become zeros."""
        views = self._format.views(vector, self.parameters, part)
        ids = self.ids[part]
        exists = [key in gradients for key in ids]
        for view in compress(views, map(not_, exists)):
            view.zero_()
        for group, sources in _grouped([*compress(views, exists)], [gradients[key] for key in compress(ids, exists)]):
            _copy(group, sources)

    def add_to_grad(self, vector: Tensor, flags: Sequence[float], spare: Gradients) -> None:
        """Add an all-reduced vector to `.grad`.

        Args:
            vector: The flat gradients.
            flags: Nonzero for each parameter that has a gradient.
            spare: Tensors that may be reused as `.grad`.
        """
        views = [*compress(self._format.views(vector, self.parameters, slice(None)), flags)]
        parameters = [*compress(self.parameters, flags)]
        old = get_grads(parameters)
        has_old = [each is not None for each in old]
        for group, targets in _grouped([*compress(views, has_old)], [*compress(old, has_old)]):
            _add(targets, group)
        empty = [*compress(parameters, map(not_, has_old))]
        new = [
            spare[key] if key in spare else torch.empty_like(each)
            for key, each in zip(map(id, empty), empty, strict=True)
        ]
        for group, targets in _grouped([*compress(views, map(not_, has_old))], new):
            _copy(targets, group)
        set_grads(empty, new)


def _grouped(views: list[Tensor], gradients: list[Tensor]) -> list[tuple[list[Tensor], list[Tensor]]]:
    """Group gradients and their views by dtype and device, because a fused CUDA kernel needs uniform sources and targets."""
    kinds = [*map(_kind_of, gradients)]
    if len(set(kinds)) == 1:
        return [(views, gradients)]
    groups = defaultdict[object, list[int]](list)
    for number, kind in enumerate(kinds):
        groups[kind].append(number)
    return [([views[each] for each in group], [gradients[each] for each in group]) for group in groups.values()]


def _copy(targets: list[Tensor], sources: list[Tensor]) -> None:
    if targets[0].device == sources[0].device:
        copy_each(targets, sources)
    else:
        for target, source in zip(targets, sources, strict=True):
            target.copy_(source)


def _add(targets: list[Tensor], sources: list[Tensor]) -> None:
    if targets[0].device == sources[0].device:
        add_each(targets, sources)
    else:
        for target, source in zip(targets, sources, strict=True):
            target.add_(source.to(target.device))
