"""Finds the accelerator of this machine and uses its random generator, in the same way for all backends of torch."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor


def accelerator_type() -> str | None:
    """Return the type of accelerator that this build of torch supports, such as "cuda". The machine need not have one."""
    found = torch.accelerator.current_accelerator()
    return None if found is None else found.type


def num_devices(kind: str) -> int:
    """Return how many devices of this type the process sees. Unlike `is_available`, this does not initialize CUDA before a fork."""
    count = getattr(getattr(torch, kind, None), "device_count", None)
    return 0 if count is None else int(count())


def is_accelerator(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


def accelerators_of(tensors: Iterable[Tensor]) -> list[torch.device]:
    """Return the accelerators that contain these tensors, in the order of their first tensors."""
    return [*filter(is_accelerator, dict.fromkeys(each.device for each in tensors))]


def seed_accelerator(device: torch.device, seed: int) -> None:
    """Seed the generator of one accelerator, and no other."""
    backend: Any = torch.get_device_module(device.type)
    with backend.device(device) if hasattr(backend, "device") else nullcontext():  # mps has only one device
        backend.manual_seed(seed)


def generator_state(device: torch.device) -> Tensor:
    """Return the state of an accelerator's generator, on the CPU."""
    state: Tensor = torch.get_device_module(device.type).get_rng_state(device)
    return state


def restore_generator(device: torch.device, state: Tensor) -> None:
    torch.get_device_module(device.type).set_rng_state(state, device)
