"""Locates the values of the tensors in serialized data, such as a best model from `pickle.dumps` or from `torch.save` into memory.

A state has only these values, and a replay puts them into its own bytes. A pickle from another host could run code."""

import io
import pickletools
import re
import struct
import zipfile
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from torch.serialization import MAGIC_NUMBER

#: A pickled storage consists of this many pickles, its length, and its values.
NUM_PICKLES: Final = 5
#: The first bytes of a pickle, and those of a pickled storage.
_PICKLE: Final = b"\x80"
_STORAGE: Final = _PICKLE + b"\x02\x8a\x0a" + MAGIC_NUMBER.to_bytes(10, "little")
_DATA_DESCRIPTOR: Final = b"PK\x07\x08"
#: The size of an opcode with its length field.
_OPCODE_BYTES: Final = {"SHORT_BINBYTES": 2, "BINBYTES": 5, "BINBYTES8": 9}


def tensor_ranges(data: bytes) -> list[slice]:
    """Return where the values of tensors are. The result is empty for an unknown format."""
    with suppress(ValueError, NotImplementedError, struct.error, zipfile.BadZipFile):
        if data.startswith(b"PK"):
            return [place for place, _ in _in_archive(data)]
        if data.startswith(b'{"', 8) and b'"data_offsets"' in data:  # safetensors
            return [slice(8 + int.from_bytes(data[:8], "little"), len(data))]
        if data.startswith(_PICKLE):
            return [*_in_pickle(data)]
    return []


def update_checksums(data: bytearray | memoryview) -> None:
    """Make an archive valid again after the values of its tensors have changed. Other formats have no checksums."""
    if bytes(data[:2]) == b"PK":
        for place, offsets in _in_archive(bytes(data)):
            for offset in offsets:
                struct.pack_into("<I", data, offset, zlib.crc32(data[place]))


def _in_archive(data: bytes) -> Iterator[tuple[slice, tuple[int, int]]]:
    """Yield where each tensor is, and the offsets of its checksum: beside the values, and in the central directory."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        entry = archive.start_dir
        for each in archive.infolist():
            if each.compress_type == zipfile.ZIP_STORED and re.search(r"/(data|constants)/\d+$", each.filename):
                # The header has 30 bytes, and ends with the lengths of the two fields that follow it.
                start = each.header_offset + 30 + sum(struct.unpack_from("<HH", data, each.header_offset + 26))
                end = start + each.file_size
                local = end + 4 if data.startswith(_DATA_DESCRIPTOR, end) else each.header_offset + 14
                yield slice(start, end), (local, entry + 16)
            entry += 46 + sum(struct.unpack_from("<HHH", data, entry + 28))


def _in_pickle(data: bytes) -> Iterator[slice]:
    for start, storage in _storages(data):
        stream = io.BytesIO(storage)
        for _ in range(NUM_PICKLES):
            deque(pickletools.genops(stream), 0)
        yield slice(start + stream.tell() + 8, start + len(storage))


def _storages(data: bytes) -> Iterator[tuple[int, bytes]]:
    for opcode, argument, position in pickletools.genops(data):
        if position and type(argument) is bytes and opcode.name in _OPCODE_BYTES and argument.startswith(_STORAGE):
            yield position + _OPCODE_BYTES[opcode.name], argument


def saved_buffers(data: bytes) -> list[bytes]:
    """Return the results of `torch.save` in serialized data. A pickle has one for each storage."""
    with suppress(ValueError):
        if data.startswith(_PICKLE):
            return [storage for _, storage in _storages(data)]
    return [data]
