"""A task whose file sets the default device, and whose code relies on it. As a program, this is the command `grapevine`."""

from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset, WeightedRandomSampler

from grapevine import Progress, hook
from grapevine.cli import main
from grapevine.training.task import Task
from tests.devices.device import open_device

DEVICE = open_device()
torch.set_default_device(DEVICE)


def _check_default() -> None:
    assert torch.ones(1).device == DEVICE


class Positions(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x + torch.arange(2) / 100)


class OnDevice(Task):
    """Its data are on the device too."""

    loader: ClassVar[Mapping[str, Any]] = {"sampler": WeightedRandomSampler([1.0] * 128, 128)}

    def model(self) -> nn.Module:
        return nn.Sequential(Positions(2, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))

    def train_data(self) -> Dataset[Any]:
        x = torch.randn(128, 2)
        return TensorDataset(x, (x[:, 0] > 0).long())

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets, torch.tensor([1.0, 1.1]))

    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        for each in params.values():
            if each.grad is not None:
                each.grad.add_(torch.randn(each.shape), alpha=1e-4)

    @hook
    def on_train_epoch_end(self, progress: Progress) -> None:
        _check_default()

    def evaluate(self, model: nn.Module) -> Mapping[str, float]:
        _check_default()
        return {"class of one": float(model(torch.ones(1, 2)).argmax())}


class InWorkers(OnDevice):
    loader: ClassVar[Mapping[str, Any]] = {"num_workers": 1, "shuffle": True}

    def train_data(self) -> Dataset[Any]:
        x = torch.randn(128, 2, device="cpu")
        return TensorDataset(x, (x[:, 0] > 0).long())


if __name__ == "__main__":
    main()
