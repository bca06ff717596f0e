"""The language model as a task."""

from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset
from workloads.language.device import device, model_on_device
from workloads.language.model import cross_entropy, eras, windows

from grapevine import Task


class Emulated(Task):
    """Its schedule follows the clock, as that of the other contenders does."""

    def model(self) -> nn.Module:
        device().wait_for_others()
        return model_on_device()

    def train_data(self) -> TensorDataset:
        return TensorDataset(windows()[0][:, :-1], windows()[0][:, 1:])

    def test_data(self) -> TensorDataset:
        return TensorDataset(windows()[1][:, :-1], windows()[1][:, 1:])

    def targets(self, dataset: Dataset[Any]) -> NDArray[np.int64]:
        return eras().numpy()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return cross_entropy(outputs, targets)

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return device().learning_rate_factor() if samples else 0.0
