"""Copies small tensors between a device and the host. Each wait for a device empties its queue, so many tensors share one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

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
        parts = [bytes_of(tensors[place]) for place in group]
        for place, part in zip(group, torch.cat(parts).cpu().split_with_sizes([*map(len, parts)]), strict=True):
            found[place] = part.view(tensors[place].dtype).view(tensors[place].shape)
    return found


def bytes_of(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor, on its device."""
    flat = tensor.detach().as_subclass(Tensor).resolve_conj().reshape(-1)
    return (flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor of the CPU on a device, without waiting for the device."""
    return tensor if device.type == "cpu" else tensor.pin_memory().to(device, non_blocking=True)


def synchronize(device: torch.device) -> None:
    """Wait until a device has done all its work."""
    if device.type not in ("cpu", "meta"):
        torch.get_device_module(device).synchronize(*(() if device.type == "mps" else (device,)))
