"""Tasks for the tests in this folder. Some are slow, to test whether a run can be stopped meanwhile. One has a model with every kind of
parameter and buffer, to test how models are saved."""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from grapevine.training.task import Task
from grapevine.training.tasks.digits import DigitsMLP
from tests.daemon.tasks import Linear

PATIENCE_SECONDS = 100


class Stateful(nn.Module):
    """A model with every kind of state that must be saved: parameters that two layers share, frozen parameters, float buffers and integer
    buffers. The training increases one of the integer buffers, a counter."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(8, 8, bias=False)
        self.norm = nn.BatchNorm1d(8)
        self.tied = nn.Linear(8, 8, bias=False)
        self.tied.weight = self.first.weight
        self.frozen = nn.Linear(8, 2).requires_grad_(False)
        self.register_buffer("mask", torch.ones(8, dtype=torch.bool))

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.frozen(self.tied(self.norm(self.first(x))) * self.mask)
        return y


class Signs(Task):
    """The model learns whether the sum of eight numbers is positive. There are 3000 samples, so that an evaluation with default options
    uses only a part of them."""

    def model(self) -> nn.Module:
        return Stateful()

    def train_data(self) -> Dataset[Any]:
        x = torch.randn(3000, 8, generator=torch.Generator().manual_seed(1))
        return TensorDataset(x, (x.sum(1) > 0).long())

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets)


class SlowToLoad(Linear):
    """A task whose training set takes an hour to load. With it, tests stop a run while it loads its data.

    Peer 0 loads the data first, and then the others. If the environment variable LOADED names a file, the first load is fast, so only
    the others are slow."""

    def train_data(self) -> Dataset[Any]:
        marker = os.environ.get("LOADED")
        if marker is None or Path(marker).exists():
            time.sleep(3600)
        else:
            Path(marker).touch()
        return super().train_data()

    def test_data(self) -> Dataset[Any]:
        return super().train_data()


class SlowToEvaluateLater(Linear):
    """A task whose model takes an hour to evaluate, once the file that STALL names exists. So a test can stop a run in the middle of an
    evaluation. The training itself is fast."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if not torch.is_grad_enabled() and Path(os.environ["STALL"]).exists():
            time.sleep(3600)
        return super().loss(outputs, targets)


class SlowToEvaluate(Linear):
    """A task whose model takes an hour to evaluate. With it, tests stop a run during its first evaluation. The training itself is fast."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if (
            not torch.is_grad_enabled() and threading.current_thread() is not threading.main_thread()
        ):  # not the rehearsal
            time.sleep(3600)
        return super().loss(outputs, targets)


class HeldDigits(DigitsMLP):
    """The task `digits`, but each peer waits after 20 batches until `held` releases it. So the run can't end before a test's fault.

    The environment variable HOLD_FOLDER names an empty folder."""

    num_samples = 0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        folder = Path(os.environ["HOLD_FOLDER"])
        self.num_samples += len(targets) * torch.is_grad_enabled()
        while self.num_samples > 20 * 16 and not (folder / "released").exists():
            (folder / "reached").touch()
            time.sleep(0.01)
        return super().loss(outputs, targets)


@contextmanager
def held(folder: Path) -> Iterator[None]:
    """Enter the block when a peer waits in `HeldDigits`, and release all peers afterwards."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (folder / "reached").exists():
        assert time.monotonic() < deadline, "no peer has reached the hold"
        time.sleep(0.05)
    yield
    (folder / "released").touch()
