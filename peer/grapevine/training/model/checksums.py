"""Cheap checksums, which show whether code has written to a tensor. Version counters would miss writes through `.data`."""

import zlib
from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
from torch import Tensor

#: From this mean number of elements on, one call of torch for each tensor is faster than one call of numpy for all.
LARGE: Final = 1 << 18
#: A prime, so that no regular pattern of a layer lines up with it.
COLUMNS: Final = 4093


def checksum(tensor: Tensor) -> Tensor:
    """Return the sum of a dense tensor's 32-bit words, as an int32 scalar on its device."""
    if not tensor.is_contiguous():  # the order of the memory needs no copy
        tensor = tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True))
    return _words(tensor).sum(dtype=torch.int32)


def ordered_checksum(tensor: Tensor) -> int:
    """Return a checksum that also changes if values swap places, as in a mask. It hashes the sums of rows and columns of the words."""
    words = _words(tensor)
    matrix = words[: len(words) - len(words) % COLUMNS].view(-1, COLUMNS)
    sums = [matrix.sum(dim, dtype=torch.int32) for dim in (0, 1) if len(matrix)]
    return zlib.crc32(torch.cat([*sums, words[matrix.numel() :]]).cpu().numpy().data)


def _words(tensor: Tensor) -> Tensor:
    data = tensor.detach().contiguous()
    data = data.as_strided((data.numel(),), (1,)).view(torch.uint8)
    if data.numel() % 4 or data.storage_offset() % 4:
        data = torch.cat([data, data.new_zeros(-data.numel() % 4)])
    return data.view(torch.int32)


class Checksums:
    """Finds which of some tensors have changed since `reset`.

    Args:
        tensors: Dense tensors of one device, none of them empty.
        vector: A float32 vector that consists of exactly these tensors, if there is one. That is faster for small tensors on the CPU.
    """

    def __init__(self, tensors: Sequence[Tensor], vector: Tensor | None = None) -> None:
        self._tensors = tensors
        is_small = vector is not None and vector.is_cpu and vector.numel() < LARGE * len(tensors)
        self._words = vector.numpy().view(np.int32) if vector is not None and is_small else None
        self._starts = np.cumsum([0, *(each.numel() for each in tensors[:-1])])
        self.reset()

    def reset(self) -> None:
        self._before = self._compute()

    def first_changed(self) -> Tensor | int:
        """Return the index of the first changed tensor, or -1. The result is a scalar tensor if reading it would synchronize."""
        now = self._compute()
        if isinstance(now, Tensor):
            assert isinstance(self._before, Tensor)
            differs = now.ne(self._before).float()
            return torch.where(differs.any(), differs.argmax(), -1)
        assert isinstance(self._before, list)
        return -1 if now == self._before else int(np.not_equal(now, self._before).argmax())

    def _compute(self) -> Tensor | list[int]:
        if self._words is not None:
            sums: list[int] = np.add.reduceat(self._words, self._starts, dtype=np.int32).tolist()
            return sums
        return torch.stack([*map(checksum, self._tensors)]) if self._tensors else []
