"""The formats in which peers send vectors (option --wire-dtype): sizes, encoding, validation and decoding.

In the table, x is an element of the vector [d]. m is the largest absolute value in its block of 1024 elements.

    format    bytes for d elements              of float32   error of a decoded element
    fp32      4 d                               1            none
    bf16      2 d                               1/2          at most 2^-8 |x|
    fp16      2 d + 4 ceil(d / 1024)            0.501        at most 2^-11 |x|, or 2^-39 m if that is greater. Each block is scaled by a
                                                             power of two so that m is in [2^14, 2^15). So no element overflows.
    int8      d + 4 ceil(d / 1024)              0.251        at most m / 254. The decoded value is the nearest multiple of m / 127.
    top-k:R   4 sum over pieces of ceil(R p)    R            at most 2^-8 |x| for the ceil(R p) largest elements of each piece
                                                             of p elements. The others decode to 0.

**Encoding.** A vector is divided into pieces of 65,536 elements. The last piece may be shorter. The payload (the encoded vector) contains
the encoded pieces one after the other. So the data of each step fit into the processor's cache, and no second vector is necessary. An
encoded piece contains:

- bf16: the numbers.
- fp16, int8: a float32 scale for each block of 1024 elements, then the numbers. With `for_tensors`, int8 also begins a block with each
  tensor.
- top-k: the indices in the piece, as uint16 in ascending order, then their numbers as bf16.

All numbers are little-endian. Rounding is to nearest even, so equal vectors have equal payloads.

**Decoding.** The transport checks the size of a payload. `is_valid` must accept a payload before it is decoded, because its sender may be
broken or hostile. It refuses numbers that are NaN or infinite (in all formats but fp32), and scales that are NaN, negative or greater than
2^111. It also refuses indices that are not in ascending order or are outside of the piece. An accepted payload decodes to finite numbers.
If the vector of the sender is not finite, its payload is not valid.

Payloads are in host memory. Encoding and decoding run on the device of the vector.
"""

import math
import sys
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import ClassVar, Final

import numpy as np
import torch
from torch import Tensor

from grapevine.wire.devices import Segments, beside
from grapevine.wire.slice_header import Span
from grapevine.wire.wire_dtype import WireDtype

PIECE: Final = 1 << 16
#: An accelerator processes a sixteenth of a vector at a time, but at most this many elements.
MAX_DEVICE_PIECE: Final = 1 << 21
BLOCK: Final = 1024
LARGEST_SCALE: Final = 2.0**111
SMALLEST_INT8: Final = 2.0**-118
"""If all values of a block are smaller than this, int8 sends zeros, because float32 can't represent their scale exactly enough."""


class WireFormat(ABC):
    """The base class of vector codecs. A subclass converts one piece [p], with p <= PIECE, to and from the byte tensor `code`."""

    #: Roughly how many passes over the vector the encoding takes. The daemon moves expensive work from the event loop to a thread.
    work: ClassVar[int] = 2

    def __init__(self, name: WireDtype) -> None:
        self.name = name

    @abstractmethod
    def piece_bytes(self, p: int) -> int: ...

    @abstractmethod
    def _encode(self, values: Tensor, code: Tensor) -> None: ...

    @abstractmethod
    def _decode(self, code: Tensor, out: Tensor) -> None: ...

    @abstractmethod
    def _is_valid(self, code: Tensor, p: int) -> bool: ...

    def num_bytes(self, d: int) -> int:
        whole, rest = divmod(d, PIECE)
        return whole * self.piece_bytes(PIECE) + (self.piece_bytes(rest) if rest else 0)

    def for_tensors(self, bounds: Sequence[int], span: Span) -> WireFormat:
        """Return the format for a span of a model whose tensors end at these ascending bounds."""
        return self

    def new_payload(self, d: int) -> Tensor:
        return torch.empty(self.num_bytes(d), dtype=torch.uint8, device="cpu")

    def encode(self, vector: Tensor, payload: Tensor, minus: Tensor | None = None) -> Tensor:
        """Encode a vector [d], or its difference to `minus`, into `payload` [num_bytes(d)]. Return the payload."""
        for first, last in pieces(vector.numel(), piece_size(vector)):
            target = self._code(payload, first, last)
            code, at = target if vector.is_cpu else torch.empty_like(target, device=vector.device), 0
            for start in range(first, last, PIECE):
                values = vector[start : (stop := min(start + PIECE, last))]
                values = values if minus is None else values - beside(minus[start:stop], values)
                size = self.num_bytes(stop) - self.num_bytes(start)
                self._encode_at(start, values, code[at : (at := at + size)])
            if code is not target:
                target.copy_(code)
        return payload

    def _encode_at(self, start: int, values: Tensor, code: Tensor) -> None:
        self._encode(values, code)

    def is_valid(self, payload: Tensor, d: int) -> bool:
        """Return whether a received payload decodes to a vector [d] of finite numbers. The payload must have num_bytes(d) bytes."""
        return all(self._is_valid(self._code(payload, start, stop), stop - start) for start, stop in pieces(d))

    def decode_piece(self, payload: Tensor, start: int, out: Tensor) -> Tensor:
        """Decode the elements start:start + p of a valid payload into `out` [p], and return it.

        Args:
            start: A multiple of PIECE.
        """
        self._decode(beside(self._code(payload, start, start + out.numel()), out), out)
        return out

    def decode(self, payload: Tensor, out: Tensor) -> Tensor:
        """Decode a valid payload into `out` [d], and return it."""
        for start, stop in pieces(out.numel()):
            self.decode_piece(payload, start, out[start:stop])
        return out

    def _code(self, payload: Tensor, start: int, stop: int) -> Tensor:
        return payload[self.num_bytes(start) : self.num_bytes(stop)]


def pieces(d: int, size: int = PIECE) -> Iterator[tuple[int, int]]:
    """Split a vector of d elements into pieces of this size. Yield the (start, stop) of each piece."""
    for start in range(0, d, size):
        yield start, min(start + size, d)


def piece_size(vector: Tensor) -> int:
    """Return how many elements of a vector to process at a time: a multiple of PIECE. An accelerator pays for each kernel launch."""
    return PIECE if vector.is_cpu else min(max(len(vector) // (16 * PIECE), 1) * PIECE, MAX_DEVICE_PIECE)


class _Plain(WireFormat):
    """The formats that only convert each element to the type `number`."""

    number: ClassVar[torch.dtype]

    def piece_bytes(self, p: int) -> int:
        return self.number.itemsize * p

    def _encode(self, values: Tensor, code: Tensor) -> None:
        code.view(self.number).copy_(values)

    def _decode(self, code: Tensor, out: Tensor) -> None:
        out.copy_(code.view(self.number))

    def _is_valid(self, code: Tensor, p: int) -> bool:
        return self.number is torch.float32 or _finite_bfloat16(code)


class Float32(_Plain):
    number = torch.float32
    work = 1


class BFloat16(_Plain):
    number = torch.bfloat16


class _Blocks(WireFormat):
    """The formats that scale each block by a common factor, and then convert its elements to the type `number`."""

    number: ClassVar[torch.dtype]

    def piece_bytes(self, p: int) -> int:
        return 4 * num_blocks(p) + self.number.itemsize * p

    def _parts(self, code: Tensor, p: int) -> tuple[Tensor, Tensor]:
        """Divide an encoded piece into its two parts, without a copy. Return (the scales [blocks], the numbers [p])."""
        at = 4 * num_blocks(p)
        return code[:at].view(torch.float32), code[at:].view(self.number)

    @abstractmethod
    def _scales(self, largest: Tensor) -> Tensor:
        """Return each block's scale, given its largest absolute value. A non-finite value must give a non-finite scale."""

    @abstractmethod
    def _round_(self, multiples: Tensor) -> Tensor: ...

    def _encode(self, values: Tensor, code: Tensor) -> None:
        p = values.numel()
        scales, numbers = self._parts(code, p)
        if not p % BLOCK:
            self.encode_blocks(values.view(-1, BLOCK), scales, numbers.view(-1, BLOCK))
            return
        cut = p - p % BLOCK
        if cut:
            self.encode_blocks(values[:cut].view(-1, BLOCK), scales[:-1], numbers[:cut].view(-1, BLOCK))
        self.encode_blocks(values[cut:].view(1, -1), scales[-1:], numbers[cut:].view(1, -1))

    def encode_blocks(self, values: Tensor, scales: Tensor, numbers: Tensor, scratch: Tensor | None = None) -> Tensor:
        """Encode values [blocks, n] into scales [blocks] and numbers [blocks, n]. Return the numbers as float32, in `scratch` if given."""
        scratch = torch.abs(values, out=scratch)
        scales.copy_(self._scales(scratch.amax(1)))
        inverse = torch.where(scales > 0, scales.reciprocal(), 0.0)
        numbers.copy_(self._round_(torch.mul(values, inverse[:, None], out=scratch)))
        return scratch

    def _decode(self, code: Tensor, out: Tensor) -> None:
        p = out.numel()
        scales, numbers = self._parts(code, p)
        out.copy_(numbers)
        cut = p - p % BLOCK
        out[:cut].view(-1, BLOCK).mul_(scales[: cut // BLOCK, None])
        if cut < p:
            out[cut:].mul_(scales[-1])

    def _is_valid(self, code: Tensor, p: int) -> bool:
        scales, _ = self._parts(code, p)
        return are_valid(scales)


class Float16(_Blocks):
    number = torch.float16
    work = 3

    def _scales(self, largest: Tensor) -> Tensor:
        _, exponent = torch.frexp(largest)
        power = torch.ldexp(torch.ones_like(largest), (exponent - 15).clamp(min=-126))
        return torch.where(torch.isfinite(largest) & (largest > 0), power, largest)  # 0, NaN and infinity do not change

    def _round_(self, multiples: Tensor) -> Tensor:
        return multiples  # the conversion to float16 rounds

    def _is_valid(self, code: Tensor, p: int) -> bool:
        _, numbers = self._parts(code, p)
        return super()._is_valid(code, p) and int((numbers.view(torch.int16) & 0x7FFF).max()) < 0x7C00


class Int8(_Blocks):
    number = torch.int8
    work = 6

    def _scales(self, largest: Tensor) -> Tensor:
        return torch.where(largest < SMALLEST_INT8, 0.0, largest / 127)

    def _round_(self, multiples: Tensor) -> Tensor:
        return multiples.round_().nan_to_num_(0.0)

    def for_tensors(self, bounds: Sequence[int], span: Span) -> WireFormat:
        cuts = [each - span.start for each in inner_bounds(bounds, span) if (each - span.start) % BLOCK]
        return _CutInt8(self.name, cuts) if cuts else self


class _CutInt8(Int8):
    """int8 with further blocks that begin at `cuts`. Otherwise large values, such as variances, would round the next tensor to zero."""

    def __init__(self, name: WireDtype, cuts: Sequence[int]) -> None:
        super().__init__(name)
        self._cuts = cuts

    def num_bytes(self, d: int) -> int:
        return super().num_bytes(d) + 4 * bisect_left(self._cuts, d)

    def _parts(self, code: Tensor, p: int) -> tuple[Tensor, Tensor]:
        return code[:-p].view(torch.float32), code[-p:].view(self.number)

    def _blocks(self, start: int, values: Tensor) -> Segments | None:
        """Return the blocks of the piece that begins at this element, or None if it has no cut."""
        stop = start + len(values)
        cuts = self._cuts[bisect_left(self._cuts, start) : bisect_left(self._cuts, stop)]
        return Segments(np.sort([*range(start, stop, BLOCK), *cuts, stop]) - start, values) if cuts else None

    def _encode_at(self, start: int, values: Tensor, code: Tensor) -> None:
        if (blocks := self._blocks(start, values)) is None:
            self._encode(values, code)
            return
        scales, numbers = self._parts(code, len(values))
        scales.copy_(self._scales(blocks.largest(values.abs())))
        numbers.copy_(self._round_(blocks.spread(torch.where(scales > 0, scales.reciprocal(), 0.0)).mul_(values)))

    def decode_piece(self, payload: Tensor, start: int, out: Tensor) -> Tensor:
        if (blocks := self._blocks(start, out)) is None:
            return super().decode_piece(payload, start, out)
        scales, numbers = self._parts(beside(self._code(payload, start, start + len(out)), out), len(out))
        return out.copy_(numbers).mul_(blocks.spread(scales))


class TopK(WireFormat):
    work = 12

    def kept(self, p: int) -> int:
        return math.ceil(self.name.fraction * p)

    def piece_bytes(self, p: int) -> int:
        return 4 * self.kept(p)

    def _parts(self, code: Tensor, p: int) -> tuple[Tensor, Tensor]:
        """Divide an encoded piece into its two parts, without a copy. Return (the bytes of the indices, the bytes of the numbers)."""
        at = 2 * self.kept(p)
        return code[:at], code[at:]

    def _encode(self, values: Tensor, code: Tensor) -> None:
        # `np.argpartition` is ten times as fast as `torch.topk`. It sorts NaN as the largest value, so a NaN is sent and then refused.
        p, kept = values.numel(), self.kept(values.numel())
        where, numbers = self._parts(code, p)
        if not values.is_cpu:
            chosen = values.abs().topk(kept, sorted=False).indices.sort().values
            where.view(torch.uint16).copy_(chosen)
            numbers.view(torch.bfloat16).copy_(values[chosen])
            return
        indices = where.numpy().view("<u2")
        if kept < p:
            indices[:] = np.argpartition(values.abs().numpy(), p - kept)[p - kept :]
            indices.sort()
        else:
            indices[:] = np.arange(p)
        numbers.view(torch.bfloat16).copy_(values[torch.from_numpy(indices.astype(np.int64))])

    def _decode(self, code: Tensor, out: Tensor) -> None:
        where, numbers = self._parts(code, out.numel())
        indices = where.view(torch.uint16).long()
        out.zero_().scatter_(0, indices, numbers.view(torch.bfloat16).float())

    def _is_valid(self, code: Tensor, p: int) -> bool:
        where, numbers = self._parts(code, p)
        indices = where.numpy().view("<u2")
        return bool(indices[-1] < p and (indices[1:] > indices[:-1]).all()) and _finite_bfloat16(numbers)


def inner_bounds(bounds: Sequence[int], span: Span) -> Sequence[int]:
    """Return those of the ascending bounds that lie strictly inside a span."""
    return bounds[bisect_right(bounds, span.start) : bisect_left(bounds, span.stop)]


def are_valid(scales: Tensor) -> bool:
    return bool(((scales >= 0) & (scales <= LARGEST_SCALE)).all())


def num_blocks(p: int) -> int:
    return -(-p // BLOCK)


def _finite_bfloat16(code: Tensor) -> bool:
    """Return whether all bfloat16 numbers in `code` are finite. In NaN and infinity, all exponent bits are ones."""
    return int((code.view(torch.int16) & 0x7FFF).max()) < 0x7F80


_FORMATS: Final[dict[str, type[WireFormat]]] = {
    "fp32": Float32,
    "bf16": BFloat16,
    "fp16": Float16,
    "int8": Int8,
    "top-k": TopK,
}


def wire_format(name: WireDtype) -> WireFormat:
    """Return the object that encodes and decodes vectors in this format. Raises ValueError if the local host is not little-endian."""
    if sys.byteorder != "little":
        raise ValueError("this host is big-endian, but Grapevine only supports little-endian hosts")
    return _FORMATS[name.kind](name)


FP32: Final = wire_format(WireDtype("fp32"))
