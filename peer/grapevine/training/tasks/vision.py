"""Standard image classification tasks: Fashion-MNIST with a small CNN, and CIFAR-10 and CIFAR-100 with ResNet-20.

The datasets stay in memory as bytes, and the models take pixel values from 0 to 255. Normalization and augmentation are layers of the
model. So they run on whole batches, and the training loss is evaluated without augmentation.
"""

from abc import abstractmethod
from collections.abc import Mapping
from types import MappingProxyType
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.training.task import Task
from grapevine.training.tasks.resnet import resnet20
from grapevine.training.tasks.vision_data import read_cifar, read_fashion_mnist


class Normalize(nn.Module):
    """Converts pixel values to floats with about zero mean and unit variance."""

    def __init__(self, mean: float, std: float) -> None:
        super().__init__()
        self.mean, self.std = mean, std

    def forward(self, images: Tensor) -> Tensor:
        return (images.float() - self.mean) / self.std


class CropAndFlip(nn.Module):
    """In training mode, shifts each image at random by up to 4 pixels, and mirrors it with probability 0.5."""

    def forward(self, images: Tensor) -> Tensor:
        if not self.training:
            return images
        count, _, height, width = images.shape
        corners, flips = (
            torch.randint(9, (count, 2), device="cpu").tolist(),
            torch.randint(2, (count,), device="cpu").tolist(),
        )
        padded = F.pad(images, (4, 4, 4, 4))
        crops = (padded[i, :, top : top + height, left : left + width] for i, (top, left) in enumerate(corners))
        return torch.stack([crop.flip(-1) if flip else crop for crop, flip in zip(crops, flips, strict=True)])


class _Images(Task):
    eval_batch_size = 128

    def __init__(self) -> None:
        self._datasets: dict[bool, TensorDataset] = {}

    @abstractmethod
    def _read(self, *, train: bool) -> tuple[Tensor, Tensor]:
        """Return the images and the labels."""

    def _dataset(self, *, train: bool) -> TensorDataset:
        if train not in self._datasets:
            self._datasets[train] = TensorDataset(*self._read(train=train))
        return self._datasets[train]

    def train_data(self) -> TensorDataset:
        return self._dataset(train=True)

    def test_data(self) -> TensorDataset:
        return self._dataset(train=False)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets)


class FashionMNIST(_Images):
    """Fashion-MNIST with two strided convolutions and a linear layer: 9,226 parameters."""

    name = "fashion-mnist"
    defaults: ClassVar[Mapping[str, object]] = MappingProxyType({"batch_size": 32, "chunks": 8})
    repeatable: ClassVar[bool] = True

    def _read(self, *, train: bool) -> tuple[Tensor, Tensor]:
        return read_fashion_mnist(train=train)

    def model(self) -> nn.Module:
        return nn.Sequential(
            Normalize(mean=73.0, std=90.0),
            nn.Conv2d(1, 8, kernel_size=5, stride=2, padding=2),
            nn.ReLU(),
            nn.Conv2d(8, 16, kernel_size=3, stride=2, padding=1),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(16 * 7 * 7, 10),
        )


class CIFAR10(_Images):
    """CIFAR-10 with ResNet-20. In a run of known length, the learning rate falls tenfold after 50 % and again after 75 %."""

    name = "cifar10"
    classes: ClassVar[int] = 10
    defaults: ClassVar[Mapping[str, object]] = MappingProxyType({"batch_size": 128, "chunks": 4})

    def _read(self, *, train: bool) -> tuple[Tensor, Tensor]:
        return read_cifar(self.classes, train=train)

    def model(self) -> nn.Module:
        return nn.Sequential(Normalize(mean=121.0, std=64.0), CropAndFlip(), resnet20(self.classes))

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        progress = samples / planned if planned else 0.0
        return 1.0 if progress < 0.5 else 0.1 if progress < 0.75 else 0.01


class CIFAR100(CIFAR10):
    """CIFAR-100 with the model and the schedule of `CIFAR10`."""

    name = "cifar100"
    classes: ClassVar[int] = 100
