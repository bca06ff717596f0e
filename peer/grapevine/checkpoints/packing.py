"""Writes tensors in the format of a safetensors file.

`safetensors.torch.save` does the same, but holds Python's global interpreter lock while it copies. For 120 MB this takes 0.8 s, in which
the event loop would stop. `pack` copies each tensor once with torch, which does not hold the lock.
"""

import json
import mmap
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.system.torch_internals import is_traceable_wrapper_subclass

#: Large tensors are copied, written and read in pieces of this size.
PIECE_BYTES: Final = 4 << 20
#: In a safetensors file, the data begins at a multiple of this number of bytes.
ALIGNMENT: Final = 8
#: A placeholder of the same length as the checksum, used in the header until the checksum is known.
NO_CHECKSUM: Final = "????????"
DTYPES: Final = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.complex64: "C64",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}


class FileLayout:
    """The places of tensors in a safetensors file. It copies no tensor. The types of the tensors must be in DTYPES.

    Args:
        metadata: Strings to store in the file's header.
        checksum: Whether the metadata contains the file's CRC-32.

    Attributes:
        header: The first bytes of the file, with a placeholder for the checksum.
        tensors: The tensors by name, in the order of the file.
        nbytes: The size of the file.
    """

    def __init__(self, tensors: Mapping[str, Tensor], metadata: Mapping[str, str], *, checksum: bool = False) -> None:
        entries: dict[str, Any] = {"__metadata__": {**({"crc32": NO_CHECKSUM} if checksum else {}), **metadata}}
        # Tensors with large elements come first. So each tensor begins at a multiple of its element size.
        self.tensors = dict(sorted(tensors.items(), key=lambda row: (-row[1].element_size(), row[0])))
        end = 0
        for name, tensor in self.tensors.items():
            start, end = end, end + tensor.nbytes
            entries[name] = {"dtype": DTYPES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [start, end]}
        text = json.dumps(entries).encode()
        text += b" " * (-len(text) % ALIGNMENT)
        self.header = len(text).to_bytes(ALIGNMENT, "little") + text
        self.nbytes = len(self.header) + end
        self._has_checksum = checksum

    def pack(self) -> Tensor:
        """Return the bytes [n] of the file."""
        packed, header = torch.frombuffer(new_memory(self.nbytes), dtype=torch.uint8), self.header
        position = len(header)
        for tensor in self.tensors.values():
            for piece in pieces_of(tensor):
                copy_bytes(packed[position : (position := position + piece.nbytes)], piece)
        if self._has_checksum:
            header = with_checksum(header, zlib.crc32(packed[len(header) :].numpy().data, zlib.crc32(header)))
        packed[: len(header)] = torch.frombuffer(bytearray(header), dtype=torch.uint8)
        return packed


def pack(tensors: Mapping[str, Tensor], metadata: Mapping[str, str], *, checksum: bool = False) -> Tensor:
    """Return the bytes [n] of a safetensors file that contains copies of these tensors. See `FileLayout` for the arguments."""
    return FileLayout(tensors, metadata, checksum=checksum).pack()


def with_checksum(header: bytes, checksum: int) -> bytes:
    """Replace the placeholder in a header by the CRC-32 of the file that had this placeholder."""
    return header.replace(NO_CHECKSUM.encode(), b"%08x" % checksum, 1)


def pieces_of(tensor: Tensor) -> Iterator[Tensor]:
    """Yield views of at most PIECE_BYTES that contain all elements in order. Copying one needs no large temporary on its device."""
    tensor = tensor.detach()
    if tensor.nbytes <= PIECE_BYTES or is_traceable_wrapper_subclass(tensor):
        if tensor.numel():
            yield tensor
        return
    if tensor.is_contiguous():
        tensor = tensor.view(-1)
    num_rows = PIECE_BYTES // (tensor.nbytes // len(tensor))
    for start in range(0, len(tensor), num_rows or 1):
        yield from pieces_of(tensor[start : start + num_rows] if num_rows else tensor[start])


def copy_bytes(out: Tensor, values: Tensor) -> None:
    """Copy a tensor of any device into the bytes `out` [values.nbytes]."""
    out.view(values.dtype).view(values.shape).copy_(values)


def new_memory(num_bytes: int) -> mmap.mmap:
    """Allocate memory that returns to the system when it is freed, in huge pages if possible.

    Training waits for the page faults of new memory, and huge pages cut that time to a third.
    """
    memory = mmap.mmap(-1, num_bytes, access=mmap.ACCESS_COPY)  # private memory; Windows has no MAP_PRIVATE
    if hasattr(mmap, "MADV_HUGEPAGE"):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
