"""Reads tensors in the format of a safetensors file, from a stream of pieces or from a buffer.

`safetensors.torch.load` needs all bytes beside its result. It also refuses a header above 100 MB, which a script reaches if it keeps one
tensor per step.
"""

import json
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from grapevine.checkpoints.packing import ALIGNMENT, DTYPES

#: What the code of this module raises for damaged bytes.
DAMAGE: Final = (ValueError, LookupError, TypeError, AttributeError, RuntimeError)
#: A longer header counts as damaged, so that a wrong length does not load a whole file into memory.
MAX_HEADER_BYTES: Final = 1 << 30
_DTYPES: Final = {name: dtype for dtype, name in DTYPES.items()}


class Entry(NamedTuple):
    """A tensor in a file. `start` counts from the beginning of the file."""

    name: str
    dtype: torch.dtype
    shape: torch.Size
    start: int
    nbytes: int


def header_size(data: bytes | bytearray | memoryview, total: int) -> int:
    """Return where the tensors begin in a file of `total` bytes, given at least its first 8 bytes."""
    size = ALIGNMENT + int.from_bytes(data[:ALIGNMENT], "little")
    if size > min(total, MAX_HEADER_BYTES):
        raise ValueError("the header is too long")
    return size


def parse_header(header: bytes | bytearray | memoryview, total: int) -> tuple[list[Entry], Any]:
    """Return (the tensors in the order of the file, the metadata or None) of a file of `total` bytes."""
    described = json.loads(bytes(header[ALIGNMENT:]))
    metadata, entries, position = described.pop("__metadata__", None), [], 0
    for name, each in sorted(described.items(), key=lambda item: item[1]["data_offsets"]):
        dtype, shape = _DTYPES[each["dtype"]], torch.Size(each["shape"])
        nbytes = math.prod(shape) * dtype.itemsize
        if min(shape, default=0) < 0 or each["data_offsets"] != [position, position + nbytes]:
            raise ValueError(f"{name} has invalid offsets")
        entries.append(Entry(name, dtype, shape, len(header) + position, nbytes))
        position += nbytes
    if len(header) + position != total:
        raise ValueError("the size does not match the header")
    return entries, metadata


def unpack_tensors(data: bytes | bytearray | memoryview, *, copy: bool = True) -> tuple[dict[str, Tensor], Any]:
    """Return (the tensors, the metadata) in the bytes of a file. Without `copy`, the tensors share the memory of the writable `data`."""
    content, tensors = memoryview(data), {}
    entries, metadata = parse_header(content[: header_size(content, len(content))], len(content))
    for name, dtype, shape, start, nbytes in entries:
        values = bytearray(content[start : start + nbytes]) if copy else content[start : start + nbytes]
        flat = torch.frombuffer(values, dtype=dtype) if nbytes else torch.empty(0, dtype=dtype, device="cpu")
        tensors[name] = flat.reshape(shape)
    return tensors, metadata


class TensorReader:
    """Builds the tensors of a file from its bytes, which it gets in order, in pieces of any size. Each tensor has its own memory.

    Args:
        total: The size of the file.
        select: Gets the metadata, and returns whether to load the tensor of a name. The others become `meta` tensors.

    Attributes:
        header: The bytes before the tensors.
        has_header: Whether `header`, `metadata` and the keys of `tensors` are complete.
    """

    def __init__(self, total: int, select: Callable[[Any], Callable[[str], bool]]) -> None:
        self.header, self.has_header = bytearray(), False
        self.metadata: Any = None
        self.tensors: dict[str, Tensor] = {}
        self._total, self._select = total, select
        self._position = 0
        self._unfilled: deque[Entry] = deque()

    @property
    def is_complete(self) -> bool:
        return self.has_header and self._position == self._total

    def add(self, piece: memoryview) -> None:
        start, end = self._position, self._position + len(piece)
        while not self.has_header and len(self.header) < end:
            self.header += piece[len(self.header) - start : self._header_size() - start]
            if len(self.header) == self._header_size():
                self._allocate()
        while self._unfilled and (entry := self._unfilled[0]).start < end:
            first, last = max(start, entry.start), min(end, entry.start + entry.nbytes)
            out = self.tensors[entry.name].view(-1).view(torch.uint8).numpy().data
            out[first - entry.start : last - entry.start] = piece[first - start : last - start]
            if last < entry.start + entry.nbytes:
                break
            self._unfilled.popleft()
        self._position = end

    def _header_size(self) -> int:
        return ALIGNMENT if len(self.header) < ALIGNMENT else header_size(self.header, self._total)

    def _allocate(self) -> None:
        entries, self.metadata = parse_header(self.header, self._total)
        is_wanted = self._select(self.metadata)
        for entry in entries:
            device = "cpu" if is_wanted(entry.name) else "meta"
            self.tensors[entry.name] = torch.empty(entry.shape, dtype=entry.dtype, device=device)
            if device == "cpu" and entry.nbytes:
                self._unfilled.append(entry)
        self.has_header = True
