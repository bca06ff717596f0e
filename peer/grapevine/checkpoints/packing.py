"""Writes tensors in the format of a safetensors file.

`safetensors.torch.save` does the same, but holds Python's global interpreter lock while it copies. For 120 MB this takes 0.8 s, in which
the event loop would stop. `pack` copies each tensor once with torch, which does not hold the lock.
"""

from __future__ import annotations

import json
import mmap
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

#: In a safetensors file, the data begins at a multiple of this number of bytes.
ALIGNMENT: Final = 8
#: A placeholder of the same length as the checksum, used in the header until the checksum is known.
_NO_CHECKSUM: Final = "????????"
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


def pack(tensors: Mapping[str, Tensor], metadata: Mapping[str, str], *, checksum: bool = False) -> Tensor:
    """Return the bytes [n] of a safetensors file that contains copies of these tensors. The types of the tensors must be in DTYPES.

    Args:
        metadata: Strings to store in the file's header.
        checksum: Whether to add the file's CRC-32 to the metadata, for `is_intact`.
    """
    entries: dict[str, Any] = {"__metadata__": {**({"crc32": _NO_CHECKSUM} if checksum else {}), **metadata}}
    end, places = 0, list[tuple[int, Tensor]]()
    # Tensors with large elements come first. So each tensor begins at a multiple of its element size.
    for name, tensor in sorted(tensors.items(), key=lambda row: (-row[1].element_size(), row[0])):
        start, end = end, end + tensor.nbytes
        places.append((start, tensor))
        entries[name] = {"dtype": DTYPES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [start, end]}
    text = json.dumps(entries).encode()
    text += b" " * (-len(text) % ALIGNMENT)
    header = len(text).to_bytes(ALIGNMENT, "little") + text
    packed = _new_memory(len(header) + end)
    data = packed[len(header) :]
    for start, tensor in places:
        if tensor.numel():
            place = data[start : start + tensor.nbytes]
            place.view(tensor.dtype).view(tensor.shape).copy_(tensor.detach())
    if checksum:
        header = header.replace(_NO_CHECKSUM.encode(), b"%08x" % zlib.crc32(data.numpy().data, zlib.crc32(header)), 1)
    packed[: len(header)] = torch.frombuffer(bytearray(header), dtype=torch.uint8)
    return packed


def unpack_tensors(data: bytes) -> tuple[dict[str, Tensor], Any]:
    """Return copies of the tensors in the result of `pack`, and its metadata.

    `safetensors.torch.load` refuses a header above 100 MB, which a script reaches if it keeps one tensor per step.

    Raises:
        ValueError, LookupError, TypeError, AttributeError, RuntimeError: If the bytes are damaged.
    """
    first = ALIGNMENT + int.from_bytes(data[:ALIGNMENT], "little")
    entries, content = json.loads(data[ALIGNMENT:first]), memoryview(data)[first:]
    metadata, dtypes = entries.pop("__metadata__"), {name: dtype for dtype, name in DTYPES.items()}
    tensors, position = {}, 0
    for name, entry in sorted(entries.items(), key=lambda item: item[1]["data_offsets"]):
        (start, end), dtype = entry["data_offsets"], dtypes[entry["dtype"]]
        if not position == start <= end <= len(content):
            raise ValueError(f"{name} has invalid offsets")
        values, position = bytearray(content[start:end]), end
        flat = torch.frombuffer(values, dtype=dtype) if values else torch.empty(0, dtype=dtype, device="cpu")
        tensors[name] = flat.reshape(entry["shape"])
    if first + position != len(data):
        raise ValueError("the size does not match the header")
    return tensors, metadata


def is_intact(path: Path, metadata: Mapping[str, str] | None) -> bool:
    """Return whether a file matches the checksum in its metadata. A file without a checksum passes. Raises OSError."""
    if metadata is None or "crc32" not in metadata:
        return True
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        start = ALIGNMENT + int.from_bytes(content[:ALIGNMENT], "little")
        header = content[:start].replace(metadata["crc32"].encode(), _NO_CHECKSUM.encode(), 1)
        return f"{zlib.crc32(memoryview(content)[start:], zlib.crc32(header)):08x}" == metadata["crc32"]


def read_metadata(data: bytes | bytearray) -> object:
    """Return the metadata (texts by name) in the bytes of a safetensors file, or None. Raises ValueError."""
    header = json.loads(data[ALIGNMENT : ALIGNMENT + int.from_bytes(data[:ALIGNMENT], "little")])
    return header.get("__metadata__")


def _new_memory(num_bytes: int) -> Tensor:
    """Allocate a uint8 tensor [num_bytes], in huge pages if possible.

    Training waits for the page faults of new memory, and huge pages cut that time to a third.
    """
    memory = mmap.mmap(-1, num_bytes, access=mmap.ACCESS_COPY)  # private memory; Windows has no MAP_PRIVATE
    if hasattr(mmap, "MADV_HUGEPAGE"):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(memory, dtype=torch.uint8)
