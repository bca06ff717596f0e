"""Reads and writes many small tensors, such as the running statistics of BatchNorm, as one flat vector per device and dtype."""

from collections.abc import Sequence
from functools import lru_cache
from itertools import compress
from operator import attrgetter

import torch
from torch import Tensor

from grapevine.scripts.system.torch_internals import concatenated, without_autocast
from grapevine.sites.core.device_copies import upload
from grapevine.sites.torch_internals import copy_each
from grapevine.training.torch_internals import views_like


def flat_copy(tensors: Sequence[Tensor]) -> Tensor:
    """Return the elements of tensors with the same dtype and device as a new vector."""
    if len(tensors) == 1:
        return tensors[0].detach().flatten().clone(memory_format=torch.contiguous_format)
    with without_autocast():  # it would refuse to concatenate the other half-precision dtype
        return concatenated(tensors).detach()


class FlatBuffers:
    """Dense tensors that are copied together, bypassing autograd and the version counters.

    Attributes:
        tensors: The tensors.
        groups: The tensors of each combination of device and dtype.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self.tensors = tensors
        kinds = [*map(attrgetter("device", "dtype"), tensors)]
        numbers = {kind: number for number, kind in enumerate(dict.fromkeys(kinds))}
        self._group_numbers = tuple(map(numbers.__getitem__, kinds))
        self.groups = [[*compress(tensors, map(number.__eq__, self._group_numbers))] for number in numbers.values()]

    def read(self) -> list[Tensor]:
        """Return a flat copy of each group."""
        return [*map(flat_copy, self.groups)]

    def write(self, copies: Sequence[Tensor]) -> None:
        """Overwrite the tensors with what `read` returned."""
        for group, flat in zip(self.groups, copies, strict=True):
            copy_each([each.data for each in group], views_like(flat, group))

    def to_vector(self, copies: Sequence[Tensor], device: torch.device) -> Tensor:
        """Convert what `read` returned to one floating-point vector, in the order of the tensors."""
        grouped = torch.cat([each.to(device, torch.promote_types(each.dtype, torch.float32)) for each in copies])
        return grouped.index_select(0, upload(self._permutations()[1], device))

    def load_vector(self, vector: Tensor) -> None:
        """Overwrite the tensors with a vector on the CPU that has the layout of `to_vector`."""
        sizes = [sum(map(Tensor.numel, group)) for group in self.groups]
        parts = vector.index_select(0, self._permutations()[0]).split_with_sizes(sizes)
        self.write(
            [
                upload((part if first.is_floating_point() else part.round()).to(first.dtype), first.device)
                for part, (first, *_) in zip(parts, self.groups, strict=True)
            ]
        )

    def _permutations(self) -> tuple[Tensor, Tensor]:
        return _permutations(self._group_numbers, tuple(map(Tensor.numel, self.tensors)))


@lru_cache(64)
def _permutations(group_numbers: tuple[int, ...], sizes: tuple[int, ...]) -> tuple[Tensor, Tensor]:
    """Return the indices that sort the elements of all tensors by group, and those that undo this."""
    numbers = torch.tensor(group_numbers, device="cpu").repeat_interleave(torch.tensor(sizes, device="cpu"))
    order = numbers.argsort(stable=True)
    return order, order.argsort()
