"""The tasks of bench/step_cost.py. They measure the CPU time of their own training steps. Run as a script, one trains in a plain loop."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from grapevine import Task

BATCH, WARM_STEPS = 16, 4


def cpu_seconds(root: int) -> float:
    """Return the user and system time of all descendants of a process."""
    fields = {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            fields[int(file.parent.name)] = file.read_text().rpartition(")")[2].split()
    family = [root]
    for parent in family:
        family.extend(pid for pid, each in fields.items() if int(each[1]) == parent)
    return sum(int(ticks) for pid in family[1:] for ticks in fields[pid][11:15]) / os.sysconf("SC_CLK_TCK")


class Metered(Task):
    """Writes the CPU seconds per step to the file `seconds`."""

    defaults = {"lr": 1e-4, "optimizer": "adamw", "batch_size": BATCH}  # noqa: RUF012

    def __init__(self) -> None:
        self._samples = -WARM_STEPS * BATCH
        self._start: tuple[int, float] | None = None

    def test_data(self) -> Any:
        return self.train_data()

    def loss(self, outputs: Any, targets: Tensor) -> Tensor:
        if torch.is_grad_enabled() and not Path("seconds").exists():
            self._count(len(targets))
        return nn.functional.cross_entropy(getattr(outputs, "logits", outputs), targets)

    def _count(self, samples: int) -> None:
        self._samples += samples
        root = int(os.environ["METERED_ROOT"])
        if self._start is None:
            if self._samples > 0:
                self._start = self._samples, cpu_seconds(root)
        elif (steps := (self._samples - self._start[0]) / BATCH) >= int(os.environ["METERED_STEPS"]):
            Path("seconds.new").write_text(str((cpu_seconds(root) - self._start[1]) / steps))
            Path("seconds.new").rename("seconds")


class ResNet18(Metered):
    def model(self) -> Any:
        import timm

        return timm.create_model("resnet18.a1_in1k", pretrained=True, in_chans=1, num_classes=10)

    def train_data(self) -> TensorDataset:
        images = torch.randn(2048, 1, 28, 28, generator=torch.Generator().manual_seed(0))
        return TensorDataset(images, torch.arange(2048) % 10)


class MiniLM(Metered):
    def model(self) -> Any:
        from transformers import AutoModelForSequenceClassification

        return AutoModelForSequenceClassification.from_pretrained("sentence-transformers/all-MiniLM-L6-v2")

    def train_data(self) -> TensorDataset:
        tokens = torch.randint(1000, 30000, (2048, 64), generator=torch.Generator().manual_seed(0))
        return TensorDataset(tokens, torch.arange(2048) % 2)


def plain_loop(task: Metered, fused: bool) -> None:
    model = task.model().train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=fused)
    while True:
        for x, y in DataLoader(task.train_data(), BATCH, shuffle=True):
            torch.autograd.backward(task.loss(model(x), y))
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    plain_loop(globals()[sys.argv[1]](), fused="--fused" in sys.argv)
