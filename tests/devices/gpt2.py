"""The task of examples/gpt2_task.py, in a process that has the device."""

from typing import Any

from torch import Tensor, nn

from examples.gpt2_task import Passages
from tests.devices.device import IS_FAKE, open_device

DEVICE = open_device()


class OnDevice(Passages):
    def model(self) -> nn.Module:
        model = super().model()
        if IS_FAKE:  # `eval()` would otherwise look for kernels, and refuse the unknown device
            model.use_kernels = False  # type: ignore[assignment]
        return model

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        assert outputs.loss.device.type == DEVICE.type
        return super().loss(outputs, targets)
