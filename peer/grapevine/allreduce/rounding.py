"""Codecs that quantize all-reduce traffic to int8 or bfloat16."""

from collections.abc import Iterator
from typing import Final

import torch
from torch import Tensor

from grapevine.wire.compression import BLOCK, Int8, are_valid, num_blocks
from grapevine.wire.wire_dtype import WireDtype

INT8: Final = Int8(WireDtype("int8"))
#: The number of blocks that are quantized at a time. They fit in the CPU cache, and fewer would need more torch calls.
NUM_BLOCKS: Final = 128
#: The number of elements that share a quantization scale in PowerSGD factors.
FINE_BLOCK: Final = 64


def num_bytes_of(wire: str, num_elements: int) -> int:
    """Return the size of a vector on the wire. Any format other than int8 counts as float32."""
    return Int8Codec(num_elements, 0).num_bytes if wire == "int8" else 4 * num_elements


class Int8Codec:
    """Blockwise int8 quantization with error feedback, for a chunk of a vector that is sent in every step.

    A payload holds the scale of each block, the float32 elements, and the int8 elements. The last block is padded with zeros.

    Args:
        size: The number of elements.
        num_exact: The number of trailing elements that stay float32.
    """

    def __init__(self, size: int, num_exact: int) -> None:
        self._num_rounded = size - num_exact
        self._num_blocks = num_blocks(self._num_rounded)
        self._sizes = [4 * self._num_blocks, 4 * num_exact, BLOCK * self._num_blocks]
        self.num_bytes = sum(self._sizes)
        self._error: Tensor | None = None  # only a sender has one

    def _fields(self, payload: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return views of a payload's scales, float32 elements and int8 blocks."""
        scales, exact, numbers = payload.split_with_sizes(self._sizes)
        return scales.view(torch.float32), exact.view(torch.float32), numbers.view(torch.int8).view(-1, BLOCK)

    def _pieces(self, part: Tensor, *blocks: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Iterate over the values and their per-block tensors, `NUM_BLOCKS` blocks at a time."""
        values = torch.split(part[: self._num_rounded], NUM_BLOCKS * BLOCK)
        return zip(values, *(torch.split(each, NUM_BLOCKS) for each in blocks), strict=True)

    def encode(self, part: Tensor, *, decodes_in_place: bool = False) -> Tensor:
        """Quantize `part`, and return the payload. With `decodes_in_place`, also overwrite `part` with what the receivers will decode."""
        if self._error is None:
            self._error = torch.zeros(self._num_blocks, BLOCK, device="cpu")
        payload = torch.empty(self.num_bytes, dtype=torch.uint8, device="cpu")
        all_scales, exact, all_numbers = self._fields(payload)
        scratch = torch.empty_like(self._error[:NUM_BLOCKS])
        for values, wanted, scales, numbers in self._pieces(part, self._error, all_scales, all_numbers):
            wanted.view(-1)[: len(values)].add_(values)
            sent = INT8.encode_blocks(wanted, scales, numbers, scratch[: len(wanted)]).mul_(scales[:, None])
            wanted.sub_(sent)
            if decodes_in_place:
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


class FactorInt8Codec:
    """Blockwise int8 quantization for PowerSGD factors.

    The blocks are small, because the columns of a factor differ in magnitude. There is no error feedback, because the basis changes in
    every step. A payload holds the float32 elements, the bfloat16 scales, and the int8 elements.
    """

    def __init__(self, size: int, num_exact: int) -> None:
        self._num_rounded = (size - num_exact) // FINE_BLOCK * FINE_BLOCK
        self._sizes = [4 * (size - self._num_rounded), 2 * self._num_rounded // FINE_BLOCK, self._num_rounded]
        self.num_bytes = sum(self._sizes)

    def _fields(self, payload: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return views of a payload's float32 elements, scales and int8 blocks."""
        exact, scales, numbers = payload.split_with_sizes(self._sizes)
        return (
            exact.view(torch.float32),
            scales.view(torch.bfloat16)[:, None],
            numbers.view(torch.int8).view(-1, FINE_BLOCK),
        )

    def encode(self, part: Tensor, *, decodes_in_place: bool = False) -> Tensor:
        """Quantize `part`, and return the payload. With `decodes_in_place`, also overwrite `part` with what the receivers will decode."""
        payload = torch.empty(self.num_bytes, dtype=torch.uint8, device="cpu")
        blocks = part[: self._num_rounded].view(-1, FINE_BLOCK)
        exact, scales, numbers = self._fields(payload)
        exact.copy_(part[self._num_rounded :])
        scales.copy_(blocks.abs().amax(1, keepdim=True).div_(126).clamp_(min=1e-37))  # 126, because this copy rounds
        numbers.copy_(blocks.div(scales.float()).round_())
        if decodes_in_place:
            self.decode(payload, part)
        return payload

    def decode(self, payload: Tensor, part: Tensor) -> Tensor:
        """Dequantize a payload into `part`, and return it. A non-finite block stays non-finite."""
        exact, scales, numbers = self._fields(payload)
        part[: self._num_rounded].view(-1, FINE_BLOCK).copy_(numbers).mul_(scales.float())
        part[self._num_rounded :] = exact
        return part


class BFloat16Codec:
    """Sends a chunk as bfloat16, for models whose gradients have that dtype."""

    def __init__(self, size: int) -> None:
        self.num_bytes = 2 * size

    def encode(self, part: Tensor, *, decodes_in_place: bool = False) -> Tensor:
        payload = part.bfloat16()
        if decodes_in_place:
            part.copy_(payload)
        return payload.view(torch.uint8)

    def decode(self, payload: Tensor, part: Tensor) -> Tensor:
        return part.copy_(payload.view(torch.bfloat16))
