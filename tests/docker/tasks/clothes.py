"""A user's task for test_unattended.py: an MLP on the Fashion-MNIST files in /data."""

import gzip
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.training.task import Task

#: While these files exist, the trainer of one container hangs, or those of all containers compute only 400 samples per second.
HANG, SLOW = Path("/tmp/hang"), Path("/tasks/slow")


def read(folder: Path, part: str) -> TensorDataset:
    def values(name: str, header: int) -> Tensor:
        content = bytearray(gzip.decompress((folder / f"{part}-{name}-ubyte.gz").read_bytes()))
        return torch.frombuffer(content, dtype=torch.uint8, offset=header)

    return TensorDataset(values("images-idx3", 16).view(-1, 784) / 255 - 0.3, values("labels-idx1", 8).long())


class Clothes(Task):
    name = "clothes"
    defaults = {"lr": 0.2, "batch_size": 64}  # noqa: RUF012

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))

    def train_data(self) -> TensorDataset:
        return read(Path("/data"), "train")

    def test_data(self) -> TensorDataset:
        return read(Path("/data"), "t10k")

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 1 - samples / planned if planned else 1.0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        while outputs.requires_grad and HANG.exists():
            time.sleep(1)
        if outputs.requires_grad and SLOW.exists():
            time.sleep(len(targets) / 400)
        return nn.functional.cross_entropy(outputs, targets)
