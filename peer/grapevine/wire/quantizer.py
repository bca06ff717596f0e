"""Quantizes a model's elements to 2 or 4 bits, in blocks that never span two tensors (see gossip/mixing/references.py).

Each tensor is padded to whole blocks of 64 elements. With b bits, an element decodes to `scale * level`, with an integer level from
-2^(b-1) to 2^(b-1) - 1. A block's signed bfloat16 scale maps its largest element to the lowest level. Zero is a level, so no error is
larger than its element. That protects the unused rows of an embedding.

The code of n blocks has their scales, and then m = 8 b n bytes. Byte k has the levels of the elements k, k + m, ..., from its lowest bits
on. So packing needs only vectorized shifts. Decoding is exact in float32, and gives the same bits on every host.

Small buffers are not quantized. BatchNorm's variances can differ by many orders of magnitude within one tensor, and must stay positive.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray

from grapevine.wire.slice_header import Span

Floats: TypeAlias = NDArray[np.float32]
Bytes: TypeAlias = NDArray[np.uint8]

BLOCK: Final = 64
#: A buffer of up to this many elements is sent in float32.
SMALL_BUFFER: Final = 8192
#: Scales stay in this range, so that decoded values are neither subnormal nor infinite. Larger values, as in a mask, saturate.
MIN_SCALE, MAX_SCALE = 2.0**-100, 2.0**100


class Packing:
    """Places some tensors of a model one after the other, each at a multiple of `alignment`.

    Args:
        tensors: The (start, stop) of each tensor in the model, in ascending order.
    """

    def __init__(self, tensors: Iterable[tuple[int, int]], alignment: int) -> None:
        self._starts, self._stops, self._places = [0], [0], [0]
        self.size = 0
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


def packings(bounds: Sequence[int], num_params: int) -> tuple[Packing, Packing]:
    """Return the packings of (the quantized tensors, the small buffers), given the bounds of all tensors."""
    tensors = [*pairwise(bounds)]
    exact = {(start, stop) for start, stop in tensors if start >= num_params and stop - start <= SMALL_BUFFER}
    return Packing((each for each in tensors if each not in exact), BLOCK), Packing(sorted(exact), 1)


class Quantizer:
    """Converts blocks [n, BLOCK] to and from their code [n * block_bytes]."""

    def __init__(self, bits: int) -> None:
        if bits not in (2, 4):
            raise ValueError(f"a quantized element has 2 or 4 bits, not {bits}")
        self.block_bytes = 2 + BLOCK * bits // 8
        self._bits, self._offset = bits, 1 << bits - 1

    def encode_(self, blocks: Floats, code: Bytes) -> None:
        """Encode the blocks, and overwrite them. A block that is not finite gets the scale NaN."""
        tensor, offset = torch.from_numpy(blocks), self._offset
        low, high = tensor.amin(1).numpy(), tensor.amax(1).numpy()  # several times as fast as numpy
        with np.errstate(invalid="ignore"):
            wanted = np.where(high > -low, high, low) / np.float32(-offset)
            wanted = wanted.clip(-MAX_SCALE, MAX_SCALE) * (np.abs(wanted) >= MIN_SCALE) + (wanted - wanted)
            code[: 2 * len(blocks)].view(np.uint16)[:] = wanted.view(np.uint32) >> 16
            scales = self.scales(code)
            tensor.mul_(torch.from_numpy(np.reciprocal(scales, out=scales, where=scales != 0)[:, None]))
            blocks += offset + 0.5
            tensor.clamp_(0, 2 * offset - 1)
            planes = blocks.astype(np.uint8).reshape(8 // self._bits, -1)
        packed = code[2 * len(blocks) :]
        packed[:] = planes[-1]
        for plane in planes[-2::-1]:
            packed *= 2 * offset
            packed += plane

    def scales(self, code: Bytes) -> Floats:
        """Return the scales [n] of a code. They are valid if none is NaN or exceeds MAX_SCALE in magnitude."""
        halves = code[: len(code) // self.block_bytes * 2].view(np.uint16)
        return (halves.astype(np.uint32) << 16).view(np.float32)

    def levels(self, code: Bytes, out: Floats) -> None:
        """Write the levels of a code to `out` [n, BLOCK]."""
        packed = code[2 * len(out) :].view(np.uint64)
        planes = (packed >> np.arange(0, 8, self._bits, dtype=np.uint64)[:, None]).view(np.int8)
        planes &= 2 * self._offset - 1
        planes -= self._offset
        out[:] = planes.reshape(out.shape)
