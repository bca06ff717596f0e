"""Names the devices of a script, for the web page and the metrics."""

import os
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Final

import torch
from torch import Tensor

from grapevine.training.devices import accelerators_of

#: The variables with which `--local` or the user selects GPUs.
VISIBLE: Final = {"cuda": ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"), "xpu": ("ZE_AFFINITY_MASK",)}


def devices_text(tensors: Iterable[Tensor]) -> str:
    return ", ".join(map(device_name, accelerators_of(tensors))) or "cpu"


@cache
def device_name(device: torch.device) -> str:
    """Return a name such as "cuda:2 NVIDIA A100". The index is host-wide, even if only some GPUs are visible to the process."""
    index = device.index or 0
    visible = next((os.environ[name].split(",") for name in VISIBLE.get(device.type, ()) if name in os.environ), [])
    number = visible[index].strip()[:12] if index < len(visible) else index  # it can be a long UUID
    with suppress(Exception):  # not all backends have names
        return f"{device.type}:{number} {torch.get_device_module(device.type).get_device_name(device)}"
    return f"{device.type}:{number}"
