"""Quantizes a model's elements to 2 or 4 bits, in blocks that never span two tensors (see gossip/mixing/references.py).

Each tensor is padded to whole blocks of 64 elements. With b bits, an element decodes to `scale * level`, with an integer level from
-2^(b-1) to 2^(b-1) - 1. A block's signed bfloat16 scale maps its largest element to the lowest level. Zero is a level, so no error is
larger than its element. That protects the unused rows of an embedding.

The code of n blocks has their scales, and 8 b n bytes. A byte has the levels of consecutive elements, from its lowest bits on. Decoding is
exact in float32, and gives the same bits on every device.

Small buffers are not quantized. BatchNorm's variances can differ by many orders of magnitude within one tensor, and must stay positive.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.wire.slice_header import Span

BLOCK: Final = 64
#: A buffer of up to this many elements is sent in float32.
SMALL_BUFFER: Final = 8192
#: Scales stay in this range, so that decoded values are neither subnormal nor infinite. Larger values, as in a mask, saturate.
MIN_SCALE, MAX_SCALE = 2.0**-100, 2.0**100


class Piece(NamedTuple):
    """A part of a span: its places in a `Packing`, its blocks counted from the span's first one, and the slice of these that it fills."""

    places: range
    blocks: range
    used: slice


class Code(NamedTuple):
    """The scales (bfloat16 [n]) and the packed levels (uint8 [n, bytes]) of n blocks."""

    scales: Tensor
    levels: Tensor

    def part(self, blocks: range) -> Code:
        return Code(*(each[blocks.start : blocks.stop] for each in self)) if len(blocks) < len(self.scales) else self


class Packing:
    """Places some tensors of a model one after the other, each at a multiple of `alignment`.

    Args:
        tensors: The (start, stop) of each tensor in the model, in ascending order.
    """

    def __init__(self, tensors: Iterable[tuple[int, int]], alignment: int) -> None:
        self._starts, self._stops, self._places = [0], [0], [0]
        self.size, self._alignment = 0, alignment
        for start, stop in tensors:
            if start == self._stops[-1] and not (start - self._starts[-1]) % alignment:
                self._stops[-1] = stop  # one copy serves both tensors
            else:
                self._starts.append(start)
                self._stops.append(stop)
                self._places.append(self.size)
            self.size += stop - start + (start - stop) % alignment

    def places(self, span: Span) -> range:
        """Return the places of a span's elements, with the padding between them."""
        first, last = bisect_right(self._stops, span.start), bisect_right(self._starts, span.stop - 1) - 1
        if first > last or not span.size:
            return range(0)
        start = self._places[first] + max(span.start - self._starts[first], 0)
        return range(start, self._places[last] + min(span.stop, self._stops[last]) - self._starts[last])

    def runs(self, places: range) -> Iterator[tuple[slice, slice]]:
        """Yield the contiguous runs of elements at these places, as (their slice of the model, their slice of `places`)."""
        for k in range(bisect_right(self._places, places.start) - 1, bisect_right(self._places, places.stop - 1)):
            shift = self._starts[k] - self._places[k]
            low, high = max(places.start, self._places[k]), min(places.stop, self._stops[k] - shift)
            if low < high:
                yield slice(low + shift, high + shift), slice(low - places.start, high - places.start)

    def pieces(self, span: Span, size: int) -> Iterator[Piece]:
        """Split the blocks that a span touches into pieces of at most `size` places. A block is as large as the alignment."""
        places, block = self.places(span), self._alignment
        origin = places.start // block * block
        for first in range(origin, places.stop, size):
            start, stop = max(first, places.start), min(first + size, places.stop)
            blocks = range((first - origin) // block, -((origin - stop) // block))
            yield Piece(range(start, stop), blocks, slice(start - first, stop - first))

    def num_blocks(self, span: Span) -> int:
        places = self.places(span)
        return -(-places.stop // self._alignment) - places.start // self._alignment


def packings(bounds: Sequence[int], num_params: int) -> tuple[Packing, Packing]:
    """Return the packings of (the quantized tensors, the small buffers), given the bounds of all tensors."""
    tensors = [*pairwise(bounds)]
    exact = {(start, stop) for start, stop in tensors if start >= num_params and stop - start <= SMALL_BUFFER}
    return Packing((each for each in tensors if each not in exact), BLOCK), Packing(sorted(exact), 1)


class Quantizer:
    """Converts blocks [n, BLOCK] to and from their `Code`. All tensors of a call are on one device."""

    def __init__(self, bits: int) -> None:
        if bits not in (2, 4):
            raise ValueError(f"a quantized element has 2 or 4 bits, not {bits}")
        self.block_bytes = 2 + BLOCK * bits // 8
        self._bits, self._offset = bits, 1 << bits - 1
        # A word has one byte for each level of a packed byte. Its product with `_gather` has that packed byte as its highest one.
        self._per_byte, self._word = 8 // bits, _word_type(bits)
        self._gather = sum(1 << 8 * (self._per_byte - 1) - k * (8 - bits) for k in range(self._per_byte))

    def code_in(self, memory: Tensor) -> Code:
        """Return the code that these bytes contain, as views."""
        count = len(memory) // self.block_bytes
        return Code(memory[: 2 * count].view(torch.bfloat16), memory[2 * count :].view(count, self.block_bytes - 2))

    def encode_(self, blocks: Tensor) -> Code:
        """Return the code of the blocks, and overwrite them. A block that is not finite gets the scale NaN."""
        low, high, offset = blocks.amin(1), blocks.amax(1), self._offset
        wanted = torch.where(high > -low, high, low).div_(-offset)
        scales = wanted.clamp(-MAX_SCALE, MAX_SCALE).mul_(wanted.abs() >= MIN_SCALE).add_(wanted - wanted)
        scales.view(torch.int16)[::2].zero_()  # rounds towards zero
        blocks.mul_(scales.reciprocal().nan_to_num_(0.0, 0.0, 0.0).unsqueeze(1))
        words = blocks.add_(offset + 0.5).clamp_(0, 2 * offset - 1).to(torch.int8).view(self._word).mul_(self._gather)
        return Code(scales.bfloat16(), words.view(torch.uint8)[:, self._per_byte - 1 :: self._per_byte].contiguous())

    def decode(self, code: Code, out: Tensor) -> Tensor:
        """Write the values of a code to `out` [n, BLOCK], and return it."""
        words = _level_table(self._bits, out.device).index_select(0, code.levels.view(-1).int())
        return out.copy_(words.view(torch.int8).view_as(out)).mul_(code.scales.float().unsqueeze(1))

    def compare(self, first: Code, second: Code) -> Tensor:
        """Return the sums of squares [3, n] of each block: of the first levels, of the second ones, and of their differences."""
        pairs = first.levels.int().mul_(256).add_(second.levels).view(-1)
        sums = _pair_table(self._bits, pairs.device).index_select(0, pairs).view_as(first.levels).sum(1)
        return sums.view(torch.int16).view(-1, 4).t()[:3].to(torch.float32, memory_format=torch.contiguous_format)


def _word_type(bits: int) -> torch.dtype:
    return torch.int32 if bits == 2 else torch.int16


def _levels(bits: int) -> Tensor:
    """Return the levels [256, 8 / bits] that each byte contains."""
    shifted = torch.arange(256, device="cpu").unsqueeze(1) >> torch.arange(0, 8, bits, device="cpu")
    return shifted % (1 << bits) - (1 << bits - 1)


@cache
def _level_table(bits: int, device: torch.device) -> Tensor:
    """Return the levels of each byte as a word [256] of int8 values."""
    return _levels(bits).to(torch.int8).view(_word_type(bits)).flatten().to(device)


@cache
def _pair_table(bits: int, device: torch.device) -> Tensor:
    """Return the result of `compare` for each pair of bytes, in the 16-bit parts of an int64 [256 * 256]. A block's sums fit there too."""
    first, second = _levels(bits).unsqueeze(1), _levels(bits).unsqueeze(0)
    sums = [each.square().sum(2) << 16 * k for k, each in enumerate((first, second, first - second))]
    return (sums[0] + sums[1] + sums[2]).flatten().to(device)
