"""A model of 25 equal tensors with a cheap forward pass, as a task and as a script. The variable PARAMETERS sets its size.

The arguments of the script are its batch size, and the seconds that its emulated device needs for a batch.
"""

import os
import sys
import time
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

from grapevine.training.task import Task

SAMPLES = 16_000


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
        return TensorDataset(torch.randn(SAMPLES, 2), torch.zeros(SAMPLES, dtype=torch.long))

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)


if __name__ == "__main__":
    batch_size, step_seconds = int(sys.argv[1]), float(sys.argv[2])
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for inputs, targets in DataLoader(Large().train_data(), batch_size):
        ends_at = time.monotonic() + step_seconds
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()  # type: ignore[no-untyped-call]
        time.sleep(max(ends_at - time.monotonic(), 0.0))
        optimizer.step()
