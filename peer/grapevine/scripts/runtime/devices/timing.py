"""Times asynchronous work on a device."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from grapevine.scripts.runtime import local_time
from grapevine.training.devices import accelerators_of, has_streams, synchronize


class Stopwatch:
    """Measures the device time of the work that is launched between construction and `stop`."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._events = device, list[Any]()
        self._began_at = self._ended_at = local_time.monotonic()
        if device.type != "cpu" and has_streams(device):
            self._mark()

    def _mark(self) -> None:
        backend = torch.get_device_module(self._device)
        self._events.append(backend.Event(enable_timing=True))
        self._events[-1].record(backend.current_stream(self._device))

    def stop(self) -> None:
        if self._events:
            self._mark()
        elif self._device.type != "cpu":
            synchronize(self._device)
        self._ended_at = local_time.monotonic()

    def delay(self) -> float:
        """Return how long the device still ran earlier work. This needs a synchronization right before `stop`."""
        return max(self._ended_at - self._began_at - self.seconds(), 0.0) if self._events else 0.0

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
    """Times the copies before and after an all-reduce, which a single machine would not need."""

    def __init__(self) -> None:
        self._seconds = 0.0

    @contextmanager
    def measured(self, computed: Iterable[Tensor] = ()) -> Iterator[None]:
        """Time a `with` block. First synchronize the devices of the `computed` tensors, so that their earlier work is excluded."""
        for device in accelerators_of(computed):
            synchronize(device)
        began = local_time.monotonic()
        yield
        self._seconds += local_time.monotonic() - began

    def take(self) -> float:
        """Return the seconds since the last call."""
        seconds, self._seconds = self._seconds, 0.0
        return seconds
