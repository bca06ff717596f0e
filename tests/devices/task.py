"""A task that refuses to be computed on the CPU. As a program, this is the command `grapevine` with the device."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.cli import main
from grapevine.training.task import Task
from tests.devices.device import open_device

DEVICE = open_device()


class Kernel(nn.Module):
    """A layer without a kernel for the CPU."""

    def forward(self, x: Tensor) -> Tensor:
        if x.is_cpu:
            raise RuntimeError("this kernel needs a GPU")
        return x


class Signs(Task):
    """`accuracy` and `evaluate` were written for the CPU."""

    def model(self) -> nn.Module:
        return nn.Sequential(Kernel(), nn.BatchNorm1d(2), nn.Dropout(0.02), nn.Linear(2, 2))

    def train_data(self) -> TensorDataset:
        x = torch.randn(128, 2, generator=torch.Generator().manual_seed(0))
        return TensorDataset(x, (x[:, 0] > 0).long())

    def test_data(self) -> TensorDataset:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        assert outputs.device.type == DEVICE.type
        return nn.functional.cross_entropy(outputs, targets)

    def accuracy(self, outputs: Any, targets: Any) -> float:
        return float((outputs.numpy().argmax(1) == targets.numpy()).mean())

    def evaluate(self, model: nn.Module) -> Mapping[str, float]:
        return {"class of one": float(model(torch.ones(1, 2)).numpy().argmax())}


if __name__ == "__main__":
    main()
