"""Serializes the outline of a batch: its containers, its small values, and the shapes of its large tensors.

Outlines come from other peers, so this is not pickle. Only the classes of this process's own batches can be instantiated."""

import json
import math
import mmap
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, Final
from zlib import crc32

import numpy
import torch
from torch import Tensor

from grapevine.scripts.forward.protocol.messages import join, split
from grapevine.sites.core.device_copies import bytes_of

#: The outline of a batch contains the values of its smallest tensors, up to this many bytes in total.
VALUE_BYTES: Final = 1 << 13
#: The largest outline.
MAX_BYTES: Final = 1 << 16
MAX_DEPTH: Final = 16
#: The checksum of a large tensor is that of this many sums, which is several times faster. A prime keeps it sensitive to flips and shifts.
NUM_SUMS: Final = 1021
_TOO_LARGE: Final = "large values that are not tensors"
_SEQUENCES: Final[dict[str, Any]] = {"list": list, "tuple": tuple, "Size": torch.Size}
_MAPPINGS: Final[dict[str, Any]] = {"dict": dict, "OrderedDict": OrderedDict}


class UnsupportedValue(ValueError):
    """A value can't be serialized. The message names what it contains."""


class BatchOutline:
    """The outline of a value. Raises UnsupportedValue.

    Attributes:
        classes: The named tuples and other Python classes that occur in the value, by name.
    """

    def __init__(self, value: object) -> None:
        self.classes: dict[str, type] = {}
        self._tensors: list[Tensor] = []
        self._blobs: list[bytes] = []
        self._bytes_left = MAX_BYTES
        self._checksum = 0  # of the values that are not tensors
        self._text = json.dumps(self._describe(value, 0), separators=(",", ":")).encode()

    def encode(self, value_bytes: float = math.inf) -> bytes:
        """Serialize the outline with the values of the smallest tensors. Raises UnsupportedValue."""
        values = [b""] * len(self._tensors)
        for number, tensor in sorted(enumerate(self._tensors), key=lambda pair: pair[1].nbytes):
            value_bytes -= tensor.nbytes
            if value_bytes >= 0:
                values[number] = bytes_of(tensor).numpy().tobytes()
        data = join([self._text, join(values), *self._blobs])
        if len(data) > MAX_BYTES:
            raise UnsupportedValue(_TOO_LARGE)
        return data

    def checksum(self) -> int:
        """Return a checksum of all values."""
        checksum = self._checksum
        for data in (bytes_of(each).numpy() for each in self._tensors):
            end = len(data) - len(data) % (8 * NUM_SUMS)
            if end:
                checksum = crc32(data[:end].view(numpy.uint64).reshape(-1, NUM_SUMS).sum(0), checksum)
            checksum = crc32(data[end:].data, checksum)
        return checksum

    def _describe(self, value: Any, depth: int) -> Any:
        """Return the JSON form of a value, and collect its tensors, binary data and classes."""
        kind: Any = type(value)
        if kind is numpy.ndarray:
            self._bytes_left -= value.nbytes
        elif kind in (str, bytes):
            self._bytes_left -= len(value)
        else:
            self._bytes_left -= 8
        if self._bytes_left < 0:
            raise UnsupportedValue(_TOO_LARGE)
        if value is None or kind in (bool, int, float, str):
            # The folder of a dataset can differ between hosts.
            self._checksum = crc32(ascii(value).rpartition("/")[2].encode(), self._checksum)
            return value
        if depth > MAX_DEPTH:
            raise UnsupportedValue("deeply nested objects")
        if is_plain_tensor(value):
            self._tensors.append(value)
            return ["tensor", len(self._tensors) - 1, str(value.dtype).removeprefix("torch."), value.shape]
        if kind is bytes:
            return ["bytes", self._add_blob(value)]
        if (kind is numpy.ndarray or isinstance(value, numpy.generic)) and value.dtype.kind in "biufcSU":
            tag = "array" if kind is numpy.ndarray else "scalar"
            return [tag, self._add_blob(value.tobytes()), value.dtype.str, value.shape]
        if kind in _SEQUENCES.values():
            return [kind.__name__, [self._describe(each, depth + 1) for each in value]]
        if kind in _MAPPINGS.values():
            return [kind.__name__, [self._describe(each, depth + 1) for pair in value.items() for each in pair]]
        self.classes[kind.__qualname__] = kind
        if isinstance(value, tuple) and not getattr(value, "__dict__", None):
            return ["namedtuple", kind.__qualname__, self._describe(tuple(value), depth + 1)]
        if kind.__new__ is object.__new__:
            attributes = object.__getstate__(value)
            if type(attributes) is dict:
                return ["object", kind.__qualname__, self._describe(attributes, depth + 1)]
        raise UnsupportedValue(
            "tensors that are not dense CPU tensors" if kind is Tensor else f"{kind.__name__} objects"
        )

    def _add_blob(self, data: bytes) -> int:
        self._blobs.append(data)
        self._checksum = crc32(data, self._checksum)
        return len(self._blobs) - 1


def is_plain_tensor(value: object) -> bool:
    """Return whether a value is a CPU tensor that consists only of its dtype, its shape and its bytes."""
    if type(value) is not Tensor or value.layout is not torch.strided or not value.is_cpu or vars(value):
        return False
    return not (value.is_nested or value.is_quantized or value.requires_grad or value.is_conj() or value.is_neg())


def decode(data: bytes, classes: Mapping[str, type] = {}, on_zeros: Callable[[Tensor], object] = id) -> Any:
    """Build a value from its outline. Raises ValueError.

    Args:
        classes: The classes that may be instantiated.
        on_zeros: Called with each tensor that is zero because the outline lacks its values.
    """
    try:
        text, values, *blobs = split(data)
        return _Builder(split(values), blobs, classes, on_zeros).build(json.loads(text))
    except (LookupError, TypeError, AttributeError, OverflowError, OSError, RuntimeError, SyntaxError) as error:
        raise ValueError("invalid outline") from error


class _Builder:
    """Rebuilds a value from the JSON form of its outline."""

    def __init__(
        self, values: list[bytes], blobs: list[bytes], classes: Mapping[str, Any], on_zeros: Callable[[Tensor], object]
    ) -> None:
        self._values = values
        self._blobs = blobs
        self._classes = classes
        self._on_zeros = on_zeros

    def build(self, node: Any) -> Any:
        match node:
            case None | int() | float() | str():
                return node
            case ["tensor", number, dtype, shape]:
                return self._tensor(self._values[number], vars(torch)[dtype], torch.Size(shape))
            case ["bytes", number]:
                return self._blobs[number]
            case ["array" | "scalar" as tag, number, str(dtype), shape]:
                array = numpy.frombuffer(self._blobs[number], dtype).reshape(shape).copy()
                return array if tag == "array" else array[()]
            case ["namedtuple", name, fields]:
                return tuple.__new__(self._classes[name], self.build(fields))
            case ["object", name, attributes]:
                instance = object.__new__(self._classes[name])
                vars(instance).update(self.build(attributes))
                return instance
            case [tag, items] if tag in _SEQUENCES:
                return _SEQUENCES[tag](map(self.build, items))
            case [tag, items]:
                flat = [*map(self.build, items)]
                return _MAPPINGS[tag](zip(flat[::2], flat[1::2], strict=True))
        raise ValueError("invalid outline")

    def _tensor(self, data: bytes, dtype: torch.dtype, shape: torch.Size) -> Tensor:
        """Return a tensor with this data, or zeros if the outline has no data for it."""
        if not shape.numel():
            return torch.empty(shape, dtype=dtype, device="cpu")
        if data:
            return torch.frombuffer(bytearray(data), dtype=dtype).view(shape).clone()
        # Unlike with `torch.zeros`, the pages of an anonymous mapping cost nothing until they are used.
        memory = mmap.mmap(-1, shape.numel() * dtype.itemsize, access=mmap.ACCESS_COPY)
        zeros = torch.frombuffer(memory, dtype=dtype).view(shape)
        self._on_zeros(zeros)
        return zeros
