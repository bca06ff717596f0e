"""Reads, compares and replaces the values of any tensor in the user's objects."""

import math
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from grapevine.checkpoints.packing import DTYPES
from grapevine.system.torch_internals import as_plain_tensors, is_traceable_wrapper_subclass

#: A digest reads this many elements at a time.
CHUNK: Final = 1 << 18
#: Hosts can round differently when they compute the same tensor.
TOLERANCE: Final = 1e-6


class Deferred(Tensor):
    """A base class of Grapevine's own tensor subclasses, whose values may be absent. Their engine guards the use of absent values."""

    def present_values(self) -> Tensor | None:
        """Return the ordinary tensor that holds the values, if there is one."""
        return None


def is_plain(tensor: Tensor) -> bool:
    return (
        type(tensor) in (Tensor, nn.Parameter)
        and tensor.layout is torch.strided
        and tensor.dtype in DTYPES
        and not tensor.is_meta
    )


def resolved(tensor: Tensor) -> Tensor | None:
    """Return the tensor that holds the values of this one, or None if it has no values."""
    if isinstance(tensor, Deferred):
        return tensor.present_values()
    with as_plain_tensors():
        return None if is_lazy(tensor) or tensor.is_meta else tensor


def dense(tensor: Tensor) -> Tensor | None:
    """Return an alias that a state can store, without subclass and graph. Return None for sparse, nested and quantized tensors."""
    if not address_of(tensor):
        return tensor.detach() if is_plain(tensor) and not (tensor.is_nested or tensor.numel()) else None
    with as_plain_tensors():
        alias = tensor.detach()
    return alias if is_plain(alias) else None


def address_of(tensor: Tensor) -> int:
    """Return the address of a strided tensor's storage, or else 0."""
    kind: Any = type(tensor)
    if kind not in (Tensor, nn.Parameter) and kind.__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return 0
    try:
        with as_plain_tensors():
            return 0 if tensor.is_nested else tensor.untyped_storage().data_ptr()
    except RuntimeError:  # sparse tensors and those of torch.func have none
        return 0


def compact(values: Tensor) -> Tensor:
    """Undo `expand`, which can make a tensor far larger than its memory."""
    if 0 not in values.stride():
        return values
    return values[tuple(slice(None if each else 1) for each in values.stride())]


def spaced(tensor: Tensor, count: int) -> Tensor:
    """Return about `count` evenly spaced elements of the memory that a dense tensor spans, as a view."""
    span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    step = span // count | 1
    while math.gcd(step, span) > 1:  # otherwise some columns are never read
        step += 2
    return tensor.as_strided((-(-span // step) if tensor.numel() else 0,), (step,))


def digest_of(tensor: Tensor) -> list[float]:
    """Return a checksum that tolerates rounding: the number of elements, the sum of their magnitudes, and a sum weighted by position."""
    count, size, weighted = 0, 0.0, 0.0
    for part in _parts(tensor):
        for chunk in part.reshape(-1).split(CHUNK):  # type: ignore[no-untyped-call]
            values = (chunk.real + 2 * chunk.imag if chunk.is_complex() else chunk).cpu().double().nan_to_num(0, 0, 0)
            weights = torch.arange(count, count := count + len(values), dtype=torch.float64, device="cpu").cos()
            size, weighted = size + float(values.abs().sum()), weighted + float(values @ weights)
    return [count, size, weighted]


def is_same_digest(own: Sequence[float], other: Sequence[float]) -> bool:
    return own[0] == other[0] and math.dist(own, other) <= TOLERANCE * other[1]


def _parts(tensor: Any) -> list[Tensor]:
    if (alias := dense(tensor)) is not None:
        return [alias]
    if is_traceable_wrapper_subclass(tensor):
        return [part for name in tensor.__tensor_flatten__()[0] for part in _parts(getattr(tensor, name))]
    if (tensor := tensor.detach()).is_nested:
        return list(tensor.unbind())
    if tensor.layout is torch.strided or tensor.is_mkldnn:
        return [tensor.dequantize() if tensor.is_quantized else tensor.to_dense()]
    entries = tensor.to_sparse_coo().coalesce()
    return [entries.indices(), entries.values()]


def rebind(tensor: Tensor, value: Tensor) -> None:
    """Give a tensor new memory with these values. Its shape may change, and its former memory stays as it is."""
    with as_plain_tensors(), torch.inference_mode(tensor.is_inference()):
        tensor.data = compact(value).to(tensor.device, copy=True).expand(value.shape)
