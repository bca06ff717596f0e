"""A task that uses random numbers from all global generators: for dropout in the model, and to change the samples of the data set."""

import random
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from grapevine.training.task import Task

NUM_SAMPLES = 40


class _Augmented(Dataset[Any]):
    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, i: int) -> tuple[Tensor, Tensor]:
        noise = torch.tensor([random.random(), np.random.rand(), float(torch.rand(())), 1.0])
        return noise + i / NUM_SAMPLES, torch.tensor(float(i % 3))


class RandomTask(Task):
    name = "drawing"

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.5), nn.Linear(16, 1))

    def train_data(self) -> Dataset[Any]:
        return _Augmented()

    def test_data(self) -> Dataset[Any]:
        return _Augmented()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return torch.mean((outputs[:, 0] - targets) ** 2)
