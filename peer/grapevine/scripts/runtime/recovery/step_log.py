"""Stores recorded values by step, in a bounded amount of memory."""

import gzip
import io
import json
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import numpy
import torch
from torch import Tensor

from grapevine.scripts.runtime.recovery.reads import encode

#: The limit for the uncompressed values of one step.
STEP_BYTES: Final = 32 << 20
#: A full log grows by this much for keys that have used less than a quarter of it, such as one score per epoch.
RESERVE_BYTES: Final = 2 << 20
#: The approximate memory of a Python string without its characters.
STRING_BYTES: Final = 56
GZIP: Final = 16 + zlib.MAX_WBITS


class StepLog:
    """A gzip stream with one line for each step that has values.

    Args:
        max_bytes: The compressed size at which the log is full.

    Attributes:
        own: The values that the script received in this step, by their keys.
        saved: The values that the run received in this step.
        dropped: The keys that are no longer recorded, for lack of room.
    """

    def __init__(self, max_bytes: int) -> None:
        self.own: dict[str, list[str]] = {}
        self.saved: dict[str, list[str]] = {}
        self.dropped: set[str] = set()
        self._max_bytes, self._key_bytes = max_bytes, Counter[str]()
        self._step = self._step_bytes = 0
        self._data, self._compressor = bytearray(), zlib.compressobj(1, wbits=GZIP)
        self.replay(None)

    def add(self, key: str, value: Any) -> None:
        size = value.nbytes if isinstance(value, numpy.ndarray) else 0
        reserve = RESERVE_BYTES if self._key_bytes[key] + size < RESERVE_BYTES // 4 else 0
        if len(self._data) + size > self._max_bytes + reserve or self._step_bytes + size > STEP_BYTES + reserve:
            self.dropped.add(key)
        if key not in self.dropped:
            self.own.setdefault(key, []).append(text := encode(value))
            self._step_bytes += len(text) + STRING_BYTES
            self._key_bytes[key] += len(text)

    def next_saved(self, key: str) -> str | None:
        """Return the run's counterpart of the next value with this key."""
        texts, index = self.saved.get(key, ()), len(self.own.get(key, ()))
        return texts[index] if index < len(texts) and key not in self.dropped else None

    def move_to(self, step: int) -> None:
        if self.own:
            self._data += self._compressor.compress(self._line())
        self._step, self._step_bytes, self.own = step, 0, {}
        self._read()

    def pack(self) -> Tensor:
        compressor = self._compressor.copy()
        return torch.frombuffer(self._data + compressor.compress(self._line()) + compressor.flush(), dtype=torch.uint8)

    def replay(self, packed: Tensor | None) -> None:
        """Take `saved` from the result of another log's `pack`, from the current step on."""
        self._steps = _steps_in(b"" if packed is None else packed.numpy().tobytes())
        self._next = next(self._steps, None)
        self._read()

    def _line(self) -> bytes:
        return f"{self._step:16}{json.dumps(self.own)}\n".encode()

    def _read(self) -> None:
        self.saved = {}
        while self._next is not None and self._next[0] <= self._step:
            if self._next[0] == self._step:
                with suppress(ValueError, TypeError, AttributeError, RecursionError):
                    self.saved = {key: [*map(str, texts)] for key, texts in json.loads(self._next[1]).items()}
            self._next = next(self._steps, None)


def _steps_in(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the JSON of each step in a packed log, up to any damage."""
    with suppress(OSError, EOFError, ValueError, zlib.error), gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
        while line := file.readline(8 * STEP_BYTES):
            yield int(line[:16]), line[16:]
