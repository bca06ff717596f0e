"""The inventory's numpy arrays and bytes in the user's own variables, by their reference paths.

A state has one entry for each that the training has created or changed:

- "array": the values of an array. They are restored.
- "tensors": the values of the tensors in serialized data (serialized.py). They are restored.
- "digest": a checksum of anything else. It is verified.
- "local": a view of a weight or of unchanged data.
"""

import io
import weakref
import zlib
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any, Final

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.checkpoints.encoding import TensorTable, decode, encode, stored
from grapevine.scripts.runtime.recovery.changes import memory_of
from grapevine.scripts.runtime.recovery.references import BUFFERS, UNNAMED, Reference
from grapevine.scripts.runtime.recovery.serialized import saved_buffers, tensor_ranges, update_checksums

#: The fingerprints of a baseline cover about this many bytes. Those of the largest arrays consist of evenly spaced blocks.
HASHED_BYTES, BLOCK_BYTES = 64 << 20, 1 << 14
#: Shorter bytes are keys or names.
MIN_BYTES: Final = 64


def arrays_in(references: Iterable[Reference]) -> list[Reference]:
    """Return the references to arrays and bytes that can be training state. That excludes datasets and mapped files."""

    def is_state(value: Any) -> bool:
        if type(value) is numpy.ndarray:
            return not (value.dtype.hasobject or isinstance(_base(value), numpy.memmap))
        return len(_content(value)) >= MIN_BYTES

    found = [each for each in references if type(each.value) in BUFFERS]
    data = {id(each.value) for each in found if each.is_in_dataset}
    return [
        each
        for each in found
        if each.is_users or (each.parent and each.parent.is_a(nn.Module, Optimizer))
        if id(each.value) not in data and UNNAMED not in each.path and is_state(each.value)
    ]


class ArrayBaseline:
    """The fingerprints of arrays and bytes at one moment. A view counts as its base."""

    def __init__(self, references: Iterable[Reference] = ()) -> None:
        values = [each.value for each in references if type(each.value) in BUFFERS]
        self._arrays = weakref.WeakValueDictionary({id(each): each for each in values if type(each) is numpy.ndarray})
        bases = {id(each): each for each in map(_base, values)}
        self._limit = HASHED_BYTES // max(sum(size_of(each) > BLOCK_BYTES for each in bases.values()), 1) + BLOCK_BYTES
        self._fingerprints = {number: _fingerprint(each, self._limit) for number, each in bases.items()}

    def has(self, value: object) -> bool:
        return self._arrays.get(id(value)) is value

    def changed(self, references: Sequence[Reference], tensors: Container[int]) -> list[Reference]:
        """Return the references to what is new or has changed, except to views of the memory of these tensors."""
        bases = {id(base := _base(each.value)): base for each in references}
        same = {
            number
            for number, each in bases.items()
            if (isinstance(tensor := getattr(each, "base", None), Tensor) and memory_of(tensor) in tensors)
            or (number in self._fingerprints and self._fingerprints[number] == _fingerprint(each, self._limit))
        }
        return [each for each in references if id(_base(each.value)) not in same]


def array_entry(value: Any, table: TensorTable, max_bytes: float) -> list[Any]:
    """Return the entry of a changed array or of bytes. An array above `max_bytes` gets only a checksum."""
    if type(value) is numpy.ndarray:
        if value.dtype.kind in "biufcSU" and value.itemsize and value.nbytes <= max_bytes:
            return ["array", encode(value, table.add)]
    elif ranges := tensor_ranges(data := _content(value)):
        return [
            "tensors",
            [table.add(torch.tensor(numpy.frombuffer(data, numpy.uint8)[each], device="cpu")) for each in ranges],
        ]
    return ["digest", zlib.crc32(_content(value))]


def load_arrays(
    references: Iterable[Reference],
    entries: Mapping[str, Any],
    tensors: Sequence[Tensor],
    may_overwrite: Callable[[Any], bool],
    adapt: Callable[[Reference, Any], Any],
    on_buffer: Callable[[bytes], object],
) -> tuple[set[int], dict[int, Any]]:
    """Apply the entries. Return the ids of the objects that they cover, and the substitutes for those that can't change in place.

    Args:
        may_overwrite: Returns whether an array is certainly no part of a dataset.
        adapt: Takes a saved array, and returns the one that the variable gets.
        on_buffer: Called with each restored result of `torch.save`.
    """
    done, substitutes = set[int](), dict[int, Any]()
    for each in sorted(references, key=lambda each: -size_of(each.value)):  # a base comes before its views
        own, (kind, content) = each.value, entries.get(each.path, ("local", None))
        new: Any = None
        if id(own) in done:
            continue
        if kind == "array" and type(own) is numpy.ndarray:
            new = _write_array(own, adapt(each, decode(content, tensors, torch.device("cpu"))), may_overwrite(own))
        elif kind == "tensors" and type(own) is not numpy.ndarray:
            new = _write_tensors(own, [stored(tensors, entry).numpy().tobytes() for entry in content])
            for data in () if new is None else saved_buffers(_content(new)):
                on_buffer(data)
        elif kind == "digest" and content == zlib.crc32(_content(own)):
            new = own
        if new is not None:
            done.add(id(own))
            if new is not own:
                substitutes[id(own)] = new
    return done, substitutes


def size_of(value: Any) -> int:
    return value.nbytes if isinstance(value, numpy.ndarray) else len(_content(value))


def _write_array(own: Any, value: Any, may_overwrite: bool) -> Any:
    if (own.shape, own.dtype) != (value.shape, value.dtype):
        return value
    if not numpy.array_equal(_content(own), _content(value)):
        if not (own.flags.writeable and may_overwrite):
            return value
        own[...] = value
    return own


def _write_tensors(own: Any, parts: Sequence[bytes]) -> Any:
    ranges = tensor_ranges(_content(own))
    if [each.stop - each.start for each in ranges] != [*map(len, parts)]:
        return None
    target = bytearray(own) if type(own) is bytes else own.getbuffer() if type(own) is io.BytesIO else own
    for place, part in zip(ranges, parts, strict=True):
        target[place] = part
    update_checksums(target)
    return bytes(target) if type(own) is bytes else own


def _base(value: Any) -> Any:
    while isinstance(getattr(value, "base", None), numpy.ndarray):
        value = value.base
    return value


def _content(value: Any) -> Any:
    """Return the bytes of a value, if possible without a copy."""
    if isinstance(value, numpy.ndarray):
        return numpy.ascontiguousarray(value).reshape(-1).view(numpy.uint8)
    if type(value) is io.BytesIO:
        return b"" if value.closed else value.getvalue()
    return bytes(value)


def _fingerprint(value: Any, max_bytes: int) -> int:
    if not isinstance(value, numpy.ndarray):
        value = numpy.frombuffer(_content(value), numpy.uint8)
    if value.dtype.hasobject or not value.nbytes or isinstance(value, numpy.memmap):
        return 0
    if value.nbytes > max_bytes:
        flat = numpy.asarray(value).ravel("K") if value.flags.forc else value.flat
        length = max(BLOCK_BYTES // value.itemsize, 1)
        starts = range(0, value.size, max(value.size * BLOCK_BYTES // max_bytes, 1))
        return hash(tuple(zlib.crc32(_content(flat[each : each + length])) for each in starts))
    return zlib.crc32(_content(value))
