"""A model of 25 equal tensors with a cheap forward pass, as a task and as a script. The variable PARAMETERS sets its size."""

from __future__ import annotations

import os
import statistics
import time
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

from grapevine.training.task import Task

STEPS = 24


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.parts = nn.ParameterList(torch.ones(int(os.environ["PARAMETERS"]) // 25) for _ in range(25))

    def forward(self, x: Tensor) -> Tensor:
        return x * torch.stack([each.sum() / len(each) for each in self.parts]).sum()


class Large(Task):
    def model(self) -> nn.Module:
        return Model()

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(torch.randn(32 * STEPS, 2), torch.zeros(32 * STEPS, dtype=torch.long))

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)


if __name__ == "__main__":
    model, seconds = Model(), []
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for inputs, targets in DataLoader(Large().train_data(), 32):
        began = time.monotonic()
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        seconds.append(time.monotonic() - began)
    print(f"{statistics.median(seconds[STEPS // 2 :]):.3f} s per step")
