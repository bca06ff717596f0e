"""Copies the tensors of a site to its host and back."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from grapevine.sites.core.device_copies import Pair, copy_from_host, copy_to_host, fetch, overwrite

#: Replaces the copy to the host. It gets the target and the source, with the same shape.
type Store = Callable[[Tensor, Tensor], object]


def as_real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor


class Part(NamedTuple):
    """A range of the flattened `as_real(tensor)`, and its memory on the host."""

    on_host: Tensor
    tensor: Tensor
    elements: slice


class Transfers:
    """The transfers of a site with one process. On the host, a complex number has two elements."""

    def to_host(self, pairs: Sequence[Pair], store: Store | None = None) -> None:
        copy_to_host(_real(pairs), store)

    def from_host(self, pairs: Sequence[Pair]) -> None:
        copy_from_host(_real(pairs))

    def parts_to_host(self, parts: Sequence[Part]) -> None:
        copy_to_host([Pair(each.on_host, as_real(each.tensor).reshape(-1)[each.elements]) for each in parts])

    def parts_from_host(self, parts: Sequence[Part]) -> None:
        tensors = [as_real(each.tensor) for each in parts]
        flat = [each.reshape(-1) for each in tensors]  # a copy, if the memory format is channels_last
        copy_from_host([Pair(each.on_host, values[each.elements]) for each, values in zip(parts, flat, strict=True)])
        for tensor, values in zip(tensors, flat, strict=True):
            if not tensor.is_contiguous():
                tensor.copy_(values.view(tensor.shape))

    def norms(self, tensors: Sequence[Tensor]) -> list[float]:
        return [*map(float, fetch([torch.linalg.vector_norm(as_real(each)) for each in tensors]))]

    def whole(self, tensor: Tensor) -> Tensor:
        """Return all values of a tensor, on any device. The result may be the tensor itself."""
        return tensor

    def load(self, tensor: Tensor, value: Tensor) -> None:
        """Overwrite a tensor with a value of the same shape."""
        overwrite(tensor, value)


def _real(pairs: Sequence[Pair]) -> list[Pair]:
    return [Pair(each.on_host, as_real(each.of_script)) if each.of_script.is_complex() else each for each in pairs]
