"""A task for the benchmarks: Fashion-MNIST (Xiao, Rasul, Vollgraf 2017) with images of 7 x 7 pixels.

The data are in the Debian package dataset-fashion-mnist.
"""

import gzip
import os
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from types import MappingProxyType
from typing import ClassVar

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.training.task import Task

#: The name of the environment variable that contains the folder of the data. A benchmark sets it for the processes that it starts.
VARIABLE = "FASHION_MNIST"


def folder() -> Path:
    """Return the folder with the data of Fashion-MNIST. Exit with an error message if the data are missing."""
    found = Path(os.environ.get(VARIABLE, "/usr/share/datasets/fashion-mnist"))
    if not (found / "train-images-idx3-ubyte.gz").exists():
        raise SystemExit(
            f"Fashion-MNIST is not in {found}: install the Debian package dataset-fashion-mnist, or set the folder with --data."
        )
    return found


@cache
def _samples(part: str) -> TensorDataset:
    """Read a split of Fashion-MNIST: `train` or `t10k`. Return the images, reduced to 7 x 7 pixels (float32 [N, 49]), and their labels
    (int64 [N]).

    The pixels are scaled so that they have mean 0 and variance 1 over the training set."""
    pixels = np.frombuffer(
        gzip.decompress((folder() / f"{part}-images-idx3-ubyte.gz").read_bytes()), np.uint8, offset=16
    )
    labels = np.frombuffer(
        gzip.decompress((folder() / f"{part}-labels-idx1-ubyte.gz").read_bytes()), np.uint8, offset=8
    )
    means = pixels.reshape(-1, 7, 4, 7, 4).mean((2, 4), dtype=np.float32).reshape(-1, 49)
    return TensorDataset(torch.from_numpy((means - 72.94) / 77.19), torch.from_numpy(labels.astype(np.int64)))


class FashionMLP(Task):
    """An MLP 49-32-10 with ReLU, d = 1,930."""

    name = "fashion"
    repeatable: ClassVar[bool] = True
    defaults: ClassVar[Mapping[str, object]] = MappingProxyType({"lr": 0.05, "batch_size": 8, "chunks": 8})

    def model(self) -> nn.Module:
        hidden, output = nn.Linear(49, 32), nn.Linear(32, 10)
        for layer, gain in ((hidden, 2.0), (output, 1.0)):
            nn.init.normal_(layer.weight, std=(gain / layer.in_features) ** 0.5)
            nn.init.zeros_(layer.bias)
        return nn.Sequential(hidden, nn.ReLU(), output)

    def train_data(self) -> TensorDataset:
        return _samples("train")

    def test_data(self) -> TensorDataset:
        return _samples("t10k")

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets)


class WideMLP(FashionMLP):
    """An MLP 49-5000-5000-10 with ReLU, d = 25,305,010."""

    name = "fashion-wide"

    def model(self) -> nn.Module:
        layers = [nn.Linear(49, 5000), nn.Linear(5000, 5000), nn.Linear(5000, 10)]
        for layer, gain in zip(layers, (2.0, 2.0, 1.0), strict=True):
            nn.init.normal_(layer.weight, std=(gain / layer.in_features) ** 0.5)
            nn.init.zeros_(layer.bias)
        return nn.Sequential(layers[0], nn.ReLU(), layers[1], nn.ReLU(), layers[2])
