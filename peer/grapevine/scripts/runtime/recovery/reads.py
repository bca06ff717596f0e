"""Records the values that a script reads from tensors, as with `item()`, and returns them to a script that replays the same steps.

A replay has stale weights and placeholder data. With the recorded values, the script still decides as the run did about early stopping, its
learning rate and its best model. The engine divides the run into intervals, such as steps. Within one, a read is identified by its
statement (state/read_keys.py) and its index among that statement's reads. So a line that only one peer runs does not affect the others."""

import json
import math
from abc import ABC, abstractmethod
from base64 import b64decode, b64encode
from types import FrameType
from typing import Any, Final, NamedTuple

import numpy

from grapevine.scripts.runtime.state.read_hooks import PLAIN

_ENCODER: Final = json.JSONEncoder(default=lambda number: {"real": number.real, "imag": number.imag})
_DECODER: Final = json.JSONDecoder(object_hook=lambda parts: complex(**parts))


class Read(NamedTuple):
    """One call of a method that reads a tensor.

    Attributes:
        method: Its name, such as "item".
        key: Identifies the statement.
    """

    method: str
    key: str
    caller: FrameType

    @property
    def location(self) -> str:
        return f"{self.caller.f_code.co_filename}:{self.caller.f_lineno}"


class ReadRecorder(ABC):
    """Records and replays tensor reads. A subclass selects the reads, and stores their values."""

    def see(self, name: str, value: Any, caller: FrameType) -> Any:
        """Record a read whose local result is `value`. Return the run's value if there is one, and otherwise the local one."""
        if not isinstance(value, PLAIN) or (key := self._select(name, value, caller)) is None:
            return value
        read, replayed = Read(name, key, caller), None
        if (text := self._lookup(read)) is not None:
            try:
                replayed = self._adopt(decode(text, value), value)
            except LookupError, ValueError, TypeError:
                replayed = None
        value = value if replayed is None else replayed
        self._store(read, value, is_replayed=replayed is not None)
        return value

    @abstractmethod
    def _select(self, name: str, value: Any, caller: FrameType) -> str | None:
        """Return the key of a read, or None if it is not recorded."""

    @abstractmethod
    def _lookup(self, read: Read) -> str | None:
        """Return the encoded value that the run got from this read, if the script replays it."""

    @abstractmethod
    def _adopt(self, recorded: Any, own: Any) -> Any:
        """Return what the script gets instead of its `own` value, or None if the recorded value does not fit."""

    @abstractmethod
    def _store(self, read: Read, value: Any, *, is_replayed: bool) -> None:
        """Record the value that the script gets."""


def encode(value: Any) -> str:
    """Return the result of a read as text."""
    if type(value) in (float, int) and math.isfinite(value):
        return repr(value)  # the same text as JSON, but faster
    if isinstance(value, numpy.ndarray):
        return json.dumps([value.shape, b64encode(value.tobytes()).decode()])
    return _ENCODER.encode(value)


def decode(text: str, own: Any) -> Any:
    """Decode a value. An array is read-only, and has the dtype of the local value `own`. Raises LookupError, ValueError or TypeError."""
    if type(own) is float:
        return float(text)
    if text.startswith(("<", ">", "|")):
        return _decode_format_3(text, own)
    value, _ = _DECODER.raw_decode(text)
    if isinstance(own, numpy.ndarray):
        return numpy.frombuffer(b64decode(value[1]), own.dtype).reshape(value[0])
    return value


def _decode_format_3(text: str, own: Any) -> Any:
    """Decode an array or a list from a checkpoint of `--split loader` in format 3."""
    layout, _, data = text.rpartition(":")
    like = numpy.asarray(own)
    if layout != f"{like.dtype.str}{like.shape}":
        raise ValueError(layout)
    array = numpy.frombuffer(b64decode(data), like.dtype).reshape(like.shape)
    return array if isinstance(own, numpy.ndarray) else array.tolist()
