"""Keeps the newest model of a run in the launcher of `grapevine up`, in the memory of one vector."""

from __future__ import annotations

import io
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch
from torch import Tensor


class LastModel:
    """A vector that is replaced piece by piece, but either completely or not at all.

    During a replacement, a temporary file has the overwritten values. They are needed if all peers are killed meanwhile.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self._vector = torch.empty(size)
        self._is_valid = False
        self._num_replaced = 0
        self._former: io.BufferedRandom | None = None

    def get(self) -> Tensor | None:
        """Return the last complete model [d], or None. This undoes an unfinished replacement."""
        if self._former is not None and self._is_valid:
            try:
                self._former.seek(0)
                self._former.readinto(self._vector[: self._num_replaced].numpy().data)
            except OSError:
                self._is_valid = False
        self._end_replacement()
        return self._vector if self._is_valid else None

    @contextmanager
    def replacing(self) -> Iterator[None]:
        """Call `append` for all pieces inside this `with` block. Otherwise the model is unchanged."""
        try:
            yield
        finally:
            self.get()

    def append(self, piece: Tensor) -> None:
        """Overwrite the next elements."""
        place = self._vector[self._num_replaced : self._num_replaced + len(piece)]
        is_last = self._num_replaced + len(piece) == self.size
        if self._is_valid and not is_last:
            try:
                self._former = self._former or tempfile.TemporaryFile()  # noqa: SIM115
                self._former.write(place.numpy().data)
            except OSError:  # a full disk must not end the run
                self._is_valid = False
        place.copy_(piece)
        self._num_replaced += len(piece)
        if is_last:
            self._is_valid = True
            self._end_replacement()

    def _end_replacement(self) -> None:
        former, self._former, self._num_replaced = self._former, None, 0
        if former is not None:
            with suppress(OSError):
                former.close()
