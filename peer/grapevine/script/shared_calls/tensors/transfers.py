"""Copies tensors between a device and the host, and measures its time. Each wait for a device empties its queue, so waits are rare."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor


def fetch(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors on the CPU, with one synchronisation for each device. Those that are there already are not copied."""
    found, places = list(tensors), defaultdict[torch.device, list[int]](list)
    for place, each in enumerate(tensors):
        if not each.is_cpu:
            places[each.device].append(place)
    for group in places.values():
        group.sort(key=lambda place: -tensors[place].itemsize)  # so that each tensor is aligned
        is_mixed = len({tensors[place].dtype for place in group}) > 1
        parts = [bytes_of(tensors[place]) if is_mixed else _flat(tensors[place]) for place in group]
        for place, part in zip(group, torch.cat(parts).cpu().split_with_sizes([*map(len, parts)]), strict=True):
            found[place] = part.view(tensors[place].dtype).view(tensors[place].shape)
    return found


def _flat(tensor: Tensor) -> Tensor:
    plain = tensor if type(tensor) is Tensor and not tensor.requires_grad else tensor.detach().as_subclass(Tensor)
    return plain if plain.dim() == 1 else plain.reshape(-1)


def bytes_of(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor, on its device."""
    flat = _flat(tensor).resolve_conj()
    return (flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor of the CPU on a device, without waiting for the device."""
    if device.type in ("cpu", "mps"):  # Apple's GPUs have no pinned memory
        return tensor.to(device)
    return tensor.pin_memory().to(device, non_blocking=True)


def synchronize(device: torch.device) -> None:
    """Wait until a device has done all its work."""
    if device.type not in ("cpu", "meta"):
        torch.get_device_module(device).synchronize(*(() if device.type == "mps" else (device,)))


def has_streams(device: torch.device) -> bool:
    """Return whether a device can copy while it computes."""
    backend = torch.get_device_module(device)
    return device.type != "cpu" and all(hasattr(backend, name) for name in ("Stream", "Event", "current_stream"))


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


class _Finished:
    """The event of a blocking copy."""

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        pass


class Staging:
    """Pinned memory for a large vector, and one stream for each direction of its copies. It is used for many sums, because pinning is slow.
    On a device without streams, the copies block."""

    def __init__(self, device: torch.device, num_bytes: int) -> None:
        self.device = device
        self._bytes = self.memory = torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
        self._backend: Any = torch.get_device_module(device) if has_streams(device) else None
        if self._backend is not None:
            self._bytes = self._bytes.pin_memory()
            self._down, self._up = self._backend.Stream(device), self._backend.Stream(device)

    def use_for(self, vector: Tensor) -> bool:
        """Give `memory` the size and the type of a vector. Return False if it is too small."""
        if fits := vector.nbytes <= len(self._bytes):
            self.memory = self._bytes[: vector.nbytes].view(vector.dtype)
        return fits

    def download(self, source: Tensor, part: slice, *, is_computed: bool) -> Any:
        """Begin to copy a range into `memory`, and return an event for its end. is_computed: otherwise it waits for the current stream."""
        if self._backend is None:
            self.memory[part].copy_(source[part])
            return _Finished()
        if not is_computed:
            self._down.wait_stream(self._backend.current_stream(self.device))
        with self._backend.stream(self._down):
            self.memory[part].copy_(source[part].to(self.memory.dtype), non_blocking=True)
        return self._down.record_event()

    def upload(self, source: Tensor, target: Tensor, part: slice) -> None:
        """Begin to copy a range from the CPU to the device. Its download must have ended."""
        if self._backend is None:
            target[part].copy_(source[part])
            return
        self.memory[part].copy_(source[part])
        with self._backend.stream(self._up):
            target[part].copy_(self.memory[part], non_blocking=True)

    def join(self) -> None:
        """Let the current stream wait for all copies."""
        for each in () if self._backend is None else (self._down, self._up):
            self._backend.current_stream(self.device).wait_stream(each)

    def wait(self) -> None:
        for each in () if self._backend is None else (self._down, self._up):
            each.synchronize()
