"""A task that reads its data from a file on this machine. Each line of the file contains one number.

The environment variable PRIVATE_DATA contains the path of this file. Each time a sample is read, its index is added to a second file with
the same path and the ending ".read". So a test can check which samples were used.
"""

import os
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from grapevine.training.task import Task


class _Lines(Dataset[Any]):
    def __init__(self) -> None:
        self._file = Path(os.environ["PRIVATE_DATA"])
        self._numbers = [float(line) for line in self._file.read_text().split()]

    def __len__(self) -> int:
        return len(self._numbers)

    def __getitem__(self, i: int) -> tuple[Tensor, Tensor]:
        with Path(f"{self._file}.read").open("a") as read:
            read.write(f"{i}\n")
        return torch.ones(1), torch.tensor(self._numbers[i])


class Private(Task):
    """A task whose model is a single number. Training moves it to the mean of the training data."""

    name = "private"

    def model(self) -> nn.Module:
        return nn.Linear(1, 1, bias=False)

    def train_data(self) -> Dataset[Any]:
        return _Lines()

    def test_data(self) -> Dataset[Any]:
        return _Lines()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return torch.mean((outputs[:, 0] - targets) ** 2)
