"""Copies the ranges of a large vector between a device and the host while the device computes."""

from typing import Any

import torch
from torch import Tensor

from grapevine.training.devices import has_streams


class _Finished:
    """The event of a blocking copy."""

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        pass


class Staging:
    """Pinned memory for a large vector, with one stream for each copy direction.

    It is reused across all-reduces, because pinning is slow. On a device without streams, the copies block.
    """

    def __init__(self, device: torch.device, num_bytes: int) -> None:
        self.device = device
        self._bytes = self.memory = torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
        self._backend: Any = torch.get_device_module(device) if has_streams(device) else None
        if self._backend is not None:
            self._bytes = self._bytes.pin_memory()
            self._down, self._up = self._backend.Stream(device), self._backend.Stream(device)

    def use_for(self, vector: Tensor) -> bool:
        """Make `memory` a view with the size and dtype of a vector. Return False if the staging buffer is too small."""
        if fits := vector.nbytes <= len(self._bytes):
            self.memory = self._bytes[: vector.nbytes].view(vector.dtype)
        return fits

    def download(self, source: Tensor, part: slice, *, is_computed: bool) -> Any:
        """Start copying a range into `memory`, and return its event. Unless `is_computed`, the copy waits for the current stream."""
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
