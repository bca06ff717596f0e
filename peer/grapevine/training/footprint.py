"""Measures a model for the estimate of options/memory.py."""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from grapevine.options.memory import Footprint
from grapevine.training.devices import is_accelerator


def footprint_of(trained: Sequence[Tensor], frozen: Iterable[Tensor], device: torch.device) -> Footprint:
    """Return the sizes of these tensors, without an optimizer's state."""
    sizes = [each.numel() * each.element_size() for each in trained]
    return Footprint(
        trained=sum(each.numel() for each in trained),
        weight_bytes=sum(sizes),
        frozen_bytes=sum(each.numel() * each.element_size() for each in frozen),
        largest_bytes=max(sizes, default=0),
        device=str(device),
    )


def script_footprint(trained: Sequence[Tensor], optimizers: Iterable[Optimizer]) -> Footprint:
    """Return the sizes of a script's trained parameters and optimizers. Their state may not exist yet, and has the same dtypes."""
    device = max(trained, key=Tensor.numel).device if trained else torch.device("cpu")
    state_bytes, is_assumed = state_size(optimizers)
    found = footprint_of(trained, (), device)
    return found._replace(state_bytes=state_bytes, is_state_assumed=is_assumed, device_bytes=total_bytes(device))


def state_size(optimizers: Iterable[Optimizer], element_size: int = 0) -> tuple[int, bool]:
    """Return the bytes of the optimizers' state, and whether that is assumed. The default `element_size` is that of each parameter."""
    total, is_assumed = 0, False
    for optimizer in optimizers:
        is_muon = type(optimizer) is torch.optim.Muon
        is_assumed |= not (is_muon or isinstance(optimizer, SGD | Adam | AdamW))
        for group in optimizer.param_groups:
            count = bool(group.get("momentum")) if isinstance(optimizer, SGD) else 2 + bool(group.get("amsgrad"))
            sizes = (p.numel() * (element_size or p.element_size()) for p in group["params"] if p.requires_grad)
            total += (1 if is_muon else count) * sum(sizes)
    return total, is_assumed


def total_bytes(device: torch.device) -> int:
    """Return all memory of an accelerator. Return 0 for the CPU, or if the backend does not report it."""
    try:
        return int(torch.get_device_module(device).mem_get_info(device)[1]) if is_accelerator(device) else 0
    except AttributeError, RuntimeError:
        return 0
