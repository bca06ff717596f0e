"""Detects that a tensor has changed, without a copy of it."""

from typing import Final

import torch
from torch import Tensor
from torch.nn.parameter import UninitializedBuffer, UninitializedParameter

from grapevine.system.torch_internals import as_plain_tensors, is_traceable_wrapper_subclass

#: A checksum sums rows of ROW elements, NUM_ROWS at a time, which bounds its memory.
ROW, NUM_ROWS = 1021, 4096
_INTEGERS: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def has_checksum(tensor: Tensor) -> bool:
    if (
        isinstance(tensor, UninitializedParameter | UninitializedBuffer)
        or tensor.is_meta
        or tensor.is_quantized
        or is_traceable_wrapper_subclass(tensor)
    ):
        return False
    return tensor.layout is torch.strided and tensor.itemsize in _INTEGERS


def checksum(tensor: Tensor) -> Tensor:
    """Return a number that changes with any bit of a tensor. It is on the tensor's device, so this does not wait for the device."""
    words = plain_vector(tensor).view(_INTEGERS[tensor.itemsize])
    end = len(words) - len(words) % ROW
    sums = torch.zeros(ROW, dtype=torch.int64, device=words.device)
    for rows in words[:end].view(-1, ROW).split(NUM_ROWS):  # type: ignore[no-untyped-call]
        sums += rows.sum(0)
    sums[: len(words) - end] += words[end:]
    return (sums * torch.arange(1, 2 * ROW, 2, device=words.device)).sum()


def plain_vector(tensor: Tensor) -> Tensor:
    with as_plain_tensors():
        return tensor.detach().reshape(-1)
