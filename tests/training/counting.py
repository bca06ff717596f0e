"""A task whose gradients are known in advance: the loss of sample i is the parameter w_i.

So element i of a sum of gradients is the number of times that sample i was counted.
"""

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import Task

NUM_SAMPLES = 30


class _Pick(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(NUM_SAMPLES))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.w[inputs]


class Counting(Task):
    """A task whose loss shows at which parameters a chunk was computed. If all parameters are k, the mean loss of the chunk is k."""

    name = "counting"

    def model(self) -> nn.Module:
        return _Pick()

    def train_data(self) -> TensorDataset:
        return TensorDataset(torch.arange(NUM_SAMPLES), torch.zeros(NUM_SAMPLES))

    def test_data(self) -> TensorDataset:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.mean()


def counting_worker(task: Task | None = None) -> LocalGradientWorker:
    """Return a gradient worker for the task, by default `Counting`."""
    task = task or Counting()
    return LocalGradientWorker(task, FlatModel(task.model()), task.train_data())
