"""Selects accelerators and uses their random generators, in the same way for all backends of torch."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.system.exit_codes import ConfigError

CPU: Final = torch.device("cpu")


def device_of_peer(name: str, peer: int) -> torch.device:
    """Return the device that `--device` means for a peer. Raises ConfigError if torch does not find it."""
    if name == "cpu":
        return torch.device(name)
    kind, _, index = name.partition(":")
    # `is_available` would initialize CUDA, and then no forked process could use it.
    count = getattr(getattr(torch, kind, None), "device_count", int)()
    if not count:
        raise ConfigError(
            f"--device: torch {torch.__version__} finds no {kind.upper()} device here; use cpu, or a host with a GPU and a matching "
            "torch build"
        )
    if index and int(index) >= count:
        raise ConfigError(f"--device: there is no {name}; the last device here is {kind}:{count - 1}")
    return torch.device(kind, int(index) if index else peer % count)


def is_accelerator(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


@cache
def is_supported(kind: str) -> bool:
    """Return whether work on this type of device can be sharded. Its backend must compute eagerly, and have the functions used here."""
    if kind in ("cpu", "meta"):
        return True
    needed = "manual_seed", "get_rng_state", "set_rng_state", "synchronize"
    return kind not in ("xla", "lazy") and all(hasattr(getattr(torch, kind, None), name) for name in needed)


def accelerators_of(tensors: Iterable[Tensor]) -> list[torch.device]:
    """Return the accelerators that contain these tensors, in the order of their first tensors."""
    return [*filter(is_accelerator, dict.fromkeys(each.device for each in tensors))]


def selected(device: torch.device) -> AbstractContextManager[object]:
    """Return a context in which a type of device without an index, such as "cuda", means this device."""
    select = getattr(torch.get_device_module(device.type), "device", None) if is_accelerator(device) else None
    return nullcontext() if select is None or device.index is None else select(device)  # mps has only one device


def seed_accelerator(device: torch.device, seed: int) -> None:
    """Seed the generator of one accelerator, and no other."""
    with selected(device):
        torch.get_device_module(device.type).manual_seed(seed)


def generator_state(device: torch.device) -> Tensor:
    """Return the state of an accelerator's generator, on the CPU."""
    state: Tensor = torch.get_device_module(device.type).get_rng_state(device)
    return state


def restore_generator(device: torch.device, state: Tensor) -> None:
    torch.get_device_module(device.type).set_rng_state(state, device)


def synchronize(device: torch.device) -> None:
    """Wait until a device has done all its work."""
    if is_accelerator(device):
        torch.get_device_module(device).synchronize(*(() if device.type == "mps" else (device,)))


def has_streams(device: torch.device) -> bool:
    """Return whether a device can copy while it computes. The streams of MPS have another interface, and can't record events."""
    backend = getattr(torch, device.type, None)
    return has_pinned_memory(device) and all(hasattr(backend, name) for name in ("Stream", "Event", "current_stream"))


def has_pinned_memory(device: torch.device) -> bool:
    """Return whether the device supports non-blocking copies through pinned memory. MPS does not."""
    return device.type not in ("cpu", "mps")


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation has failed. Only some backends raise a specific exception."""
    phrases = "out of memory", "can't allocate memory", "ALLOC_FAILED"
    has_phrase = isinstance(error, RuntimeError) and any(phrase in str(error) for phrase in phrases)
    return has_phrase or isinstance(error, torch.OutOfMemoryError | MemoryError)


class HostCopy:
    """Copies a vector from an accelerator to the host, without waiting for work that was queued after the vector's last change.

    Attributes:
        host: The target of the copies.
    """

    def __init__(self, vector: Tensor) -> None:
        self._vector = vector
        self._backend = torch.get_device_module(vector.device)
        self._stream = self._backend.Stream(vector.device) if has_streams(vector.device) else None
        self._changed: Any = None
        self.host = torch.empty(vector.shape, pin_memory=self._stream is not None)

    def record_change(self) -> None:
        """Mark the end of the operations that the next copy must wait for."""
        if self._stream is not None:
            self._changed = self._backend.current_stream(self._vector.device).record_event()

    def fetch(self) -> None:
        """Copy the vector to `host`, and wait for the copy."""
        if self._stream is not None:
            self._stream.wait_event(self._changed)
        with nullcontext() if self._stream is None else self._backend.stream(self._stream):
            self.host.copy_(self._vector)
