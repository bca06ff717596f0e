"""Tasks with one mistake each. test_task.py checks that the error message describes the mistake."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

from tests.training.counting import Counting

NOT_A_TASK = 3


class NoModel(Counting):
    def model(self) -> nn.Module:
        raise RuntimeError("no weights\nfound")


class ModelIsNone(Counting):
    def model(self) -> Any:
        return None


class NeedsArguments(Counting):
    def __init__(self, size: int) -> None:
        self.size = size


class Empty(Counting):
    def train_data(self) -> TensorDataset:
        return TensorDataset(torch.zeros(0), torch.zeros(0))


class NoData(Counting):
    def test_data(self) -> TensorDataset:
        raise FileNotFoundError("digits.bin")


class _Endless(Dataset[Tensor]):
    def __getitem__(self, index: int) -> Tensor:
        return torch.zeros(1)


class NoLength(Counting):
    def train_data(self) -> Any:
        return _Endless()


class NoIndex(Counting):
    def train_data(self) -> Any:
        return {1, 2}


class TrainLoader(Counting):
    def train_data(self) -> Any:
        return DataLoader(super().train_data(), 2)


class EvaluationLoader(Counting):
    def test_data(self) -> Any:
        return DataLoader(super().test_data(), 2)


class WrongInput(Counting):
    def model(self) -> nn.Module:
        return nn.Linear(5, 2)


class LossFails(Counting):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        raise KeyError("label")


class LossPerSample(Counting):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs


class LossDetached(Counting):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.detach().mean()


class LossIsNan(Counting):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.mean() * torch.nan
