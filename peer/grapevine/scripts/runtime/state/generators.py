"""The state of the global random generators."""

import random
from collections.abc import Sequence
from typing import Any

import numpy
import torch

from grapevine.training.devices import generator_state, restore_generator


def random_state(accelerators: Sequence[torch.device]) -> list[Any]:
    """Return the state of the global random generators of torch on the CPU, of Python, of numpy, and of these devices."""
    of_numpy: Any = numpy.random.get_state(legacy=False)
    keys = of_numpy["state"].get("key")
    return [
        torch.get_rng_state(),
        random.getstate(),
        None if keys is None else [keys.tolist(), of_numpy["state"]["pos"], of_numpy["has_gauss"], of_numpy["gauss"]],
        [[device.type, generator_state(device)] for device in accelerators],
    ]


def restore_random(state: Sequence[Any], accelerators: Sequence[torch.device]) -> None:
    of_torch, (version, words, gauss), of_numpy, of_devices = state
    torch.set_rng_state(of_torch)
    for device, (kind, of_device) in zip(accelerators, of_devices, strict=False):
        if device.type == kind:
            restore_generator(device, of_device)
    random.setstate((version, tuple(words), gauss))
    if of_numpy is not None:
        twister: Any = ("MT19937", *of_numpy)
        numpy.random.set_state(twister)
