"""Measures work on a device, which runs later than the code that has launched it."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from grapevine.training.devices import accelerators_of, has_streams, synchronize


class Stopwatch:
    """Measures the time that a device needs for the work which it gets from now on until `stop`."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._events = device, list[Any]()
        self._began_at = self._ended_at = time.monotonic()
        self._mark()

    def _mark(self) -> None:
        if has_streams(self._device):
            backend = torch.get_device_module(self._device)
            self._events.append(backend.Event(enable_timing=True))
            self._events[-1].record(backend.current_stream(self._device))

    def stop(self) -> None:
        self._mark()
        if not self._events:
            synchronize(self._device)
        self._ended_at = time.monotonic()

    def has_ended(self) -> bool:
        return not self._events or bool(self._events[-1].query())

    def seconds(self) -> float:
        """Wait for the device, and return the time."""
        if not self._events:
            return self._ended_at - self._began_at
        start, end = self._events
        if not end.query():
            end.synchronize()
        return float(start.elapsed_time(end)) / 1000


class CopyTime:
    """Measures the time of the copies before and after an all-reduce, which a machine alone would not need."""

    def __init__(self) -> None:
        self._seconds = 0.0

    @contextmanager
    def measured(self, computed: Iterable[Tensor] = ()) -> Iterator[None]:
        """Measure a `with` block. computed: first wait for the devices of these tensors, because their earlier work does not count."""
        for device in accelerators_of(computed):
            synchronize(device)
        began = time.monotonic()
        yield
        self._seconds += time.monotonic() - began

    def take(self) -> float:
        """Return the seconds since the last call."""
        seconds, self._seconds = self._seconds, 0.0
        return seconds
