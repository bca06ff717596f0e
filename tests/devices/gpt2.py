"""The task of examples/gpt2_task.py, in a process that has the device."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from examples.gpt2_task import Passages
from tests.devices.device import open_device

DEVICE = open_device()


class OnDevice(Passages):
    def loss(self, outputs: Any, targets: Any) -> Tensor:
        assert outputs.loss.device.type == DEVICE.type
        return super().loss(outputs, targets)
