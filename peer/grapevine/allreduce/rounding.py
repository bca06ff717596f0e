"""Sends vectors with 8 or 16 bits for each value. What 8 bits lose is added to the next vector (error feedback)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import torch
from torch import Tensor

from grapevine.wire.compression import BLOCK, Int8, are_valid, num_blocks
from grapevine.wire.wire_dtype import WireDtype

INT8: Final = Int8(WireDtype("int8"))
#: So many blocks are rounded at once. They stay in the cache of the processor, and fewer would cost more calls of torch.
NUM_BLOCKS: Final = 128
#: The factors of `--compress` have a scale for so many elements.
FINE_BLOCK: Final = 64


def num_bytes_of(wire: str, num_elements: int) -> int:
    return Rounded(num_elements, 0).num_bytes if wire == "int8" else 4 * num_elements


class Rounded:
    """A part of a vector that is sent again and again. num_exact: how many elements at its end are not rounded.

    A payload has the scale of each block, the exact elements, and the rounded ones. Zeros fill the last block."""

    def __init__(self, size: int, num_exact: int) -> None:
        self._num_rounded, self._num_blocks = size - num_exact, num_blocks(size - num_exact)
        self._sizes = [4 * self._num_blocks, 4 * num_exact, BLOCK * self._num_blocks]
        self.num_bytes = sum(self._sizes)
        self._error: Tensor | None = None  # only a sender has one

    def _fields(self, payload: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        scales, exact, numbers = payload.split_with_sizes(self._sizes)
        return scales.view(torch.float32), exact.view(torch.float32), numbers.view(torch.int8).view(-1, BLOCK)

    def _pieces(self, part: Tensor, *blocks: Tensor) -> Iterator[tuple[Tensor, ...]]:
        values = torch.split(part[: self._num_rounded], NUM_BLOCKS * BLOCK)
        return zip(values, *(torch.split(each, NUM_BLOCKS) for each in blocks), strict=True)

    def encode(self, part: Tensor, *, reads_back: bool = False) -> Tensor:
        """Return the bytes to send. reads_back: replace the part by the values that the receivers get."""
        if self._error is None:
            self._error = torch.zeros(self._num_blocks, BLOCK)
        payload = torch.empty(self.num_bytes, dtype=torch.uint8)
        (all_scales, exact, all_numbers), scratch = self._fields(payload), torch.empty_like(self._error[:NUM_BLOCKS])
        for values, wanted, scales, numbers in self._pieces(part, self._error, all_scales, all_numbers):
            wanted.view(-1)[: len(values)].add_(values)
            sent = INT8.encode_blocks(wanted, scales, numbers, scratch[: len(wanted)]).mul_(scales[:, None])
            wanted.sub_(sent)
            if reads_back:
                values.copy_(sent.view(-1)[: len(values)])
        if not are_valid(all_scales):  # an overflow in one vector must not reach the next ones
            self._error.zero_()
        exact.copy_(part[self._num_rounded :])
        return payload

    def decode(self, payload: Tensor, part: Tensor) -> Tensor:
        """Write the values of a received payload into `part`, and return it. Raises ValueError if they are invalid."""
        all_scales, exact, all_numbers = self._fields(payload)
        if not are_valid(all_scales):
            raise ValueError("invalid vector")
        for values, scales, numbers in self._pieces(part, all_scales, all_numbers):
            if len(values) == numbers.numel():
                values.view(-1, BLOCK).copy_(numbers).mul_(scales[:, None])
            else:
                values.copy_((numbers * scales[:, None]).view(-1)[: len(values)])
        part[self._num_rounded :] = exact
        return part


class FinelyRounded:
    """Like `Rounded`, for the factors of low_rank.py. Their columns have other magnitudes, so the blocks are small. They belong to another
    basis in each step, so no error is kept. A payload has the exact elements, the scales as bfloat16, and the rounded elements."""

    def __init__(self, size: int, num_exact: int) -> None:
        self._num_rounded = (size - num_exact) // FINE_BLOCK * FINE_BLOCK
        self._sizes = [4 * (size - self._num_rounded), 2 * self._num_rounded // FINE_BLOCK, self._num_rounded]
        self.num_bytes = sum(self._sizes)

    def _fields(self, payload: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        exact, scales, numbers = payload.split_with_sizes(self._sizes)
        return (
            exact.view(torch.float32),
            scales.view(torch.bfloat16)[:, None],
            numbers.view(torch.int8).view(-1, FINE_BLOCK),
        )

    def encode(self, part: Tensor, *, reads_back: bool = False) -> Tensor:
        payload, blocks = torch.empty(self.num_bytes, dtype=torch.uint8), part[: self._num_rounded].view(-1, FINE_BLOCK)
        exact, scales, numbers = self._fields(payload)
        exact.copy_(part[self._num_rounded :])
        scales.copy_(blocks.abs().amax(1, keepdim=True).div_(126).clamp_(min=1e-37))  # 126, because this copy rounds
        numbers.copy_(blocks.div(scales.float()).round_())
        if reads_back:
            self.decode(payload, part)
        return payload

    def decode(self, payload: Tensor, part: Tensor) -> Tensor:
        """A block that was not finite stays so."""
        exact, scales, numbers = self._fields(payload)
        part[: self._num_rounded].view(-1, FINE_BLOCK).copy_(numbers).mul_(scales.float())
        part[self._num_rounded :] = exact
        return part


class Halved:
    """Like `Rounded`, for gradients that have bfloat16."""

    def __init__(self, size: int) -> None:
        self.num_bytes = 2 * size

    def encode(self, part: Tensor, *, reads_back: bool = False) -> Tensor:
        payload = part.bfloat16()
        if reads_back:
            part.copy_(payload)
        return payload.view(torch.uint8)

    def decode(self, payload: Tensor, part: Tensor) -> Tensor:
        return part.copy_(payload.view(torch.bfloat16))
