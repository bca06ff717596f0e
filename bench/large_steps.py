"""Measures how large steps are treated: those of a faulty peer must do no harm, and those of a rare class must be kept.

    python bench/large_steps.py [--seeds 3]      # print a table; about two minutes of CPU time per seed

Four simulated peers train a small MLP on synthetic data. Each cell has the accuracy in percent, and in parentheses that with
`--no-quarantine`. For the rare class it is the balanced accuracy.
"""

import argparse
import tempfile
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from grapevine import Task, option
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate


class Blobs(Task):
    """Twelve overlapping classes."""

    repeatable = True

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 12))

    def _data(self, seed: int) -> TensorDataset:
        centres, labels = torch.randn(12, 16, generator=torch.Generator().manual_seed(0)), torch.arange(1200) % 12
        return TensorDataset(
            centres[labels] + 1.2 * torch.randn(1200, 16, generator=torch.Generator().manual_seed(seed)), labels
        )

    def train_data(self) -> TensorDataset:
        return self._data(1)

    def test_data(self) -> TensorDataset:
        return self._data(2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(outputs, targets)


class Negative(Blobs):
    """The loss falls below 0, as a likelihood of continuous data does."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return super().loss(outputs, targets) - 100


class Rare(Task):
    """One sample in a hundred is positive, and the loss has the usual `pos_weight`."""

    repeatable = True
    share: float = option(0.01)
    offset: float = option(0.0)
    wide: bool = option(False)

    def model(self) -> nn.Module:
        sizes = [20, 384, 384] if self.wide else [20, 32]
        hidden = [layer for pair in pairwise(sizes) for layer in (nn.Linear(*pair), nn.ReLU())]
        return nn.Sequential(*hidden, nn.Linear(sizes[-1], 1), nn.Flatten(0))

    def _data(self, count: int, seed: int, share: float) -> TensorDataset:
        generator = torch.Generator().manual_seed(seed)
        labels = (torch.rand(count, generator=generator) < share).long()
        return TensorDataset(torch.randn(count, 20, generator=generator) + 0.6 * labels[:, None], labels)

    def train_data(self) -> TensorDataset:
        return self._data(9000, 1, self.share)

    def test_data(self) -> TensorDataset:
        return self._data(2000, 2, 0.5)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        weight = torch.tensor(1 / self.share - 1)
        return functional.binary_cross_entropy_with_logits(outputs, targets.float(), pos_weight=weight) + self.offset

    def accuracy(self, outputs: Tensor, targets: Tensor) -> float:
        return ((outputs > 0) == targets).float().mean().item()


COMMON: Final = {
    "peers": 4,
    "algorithm": "dpsgd",
    "chunks": 1,
    "chunk_seconds": 0.05,
    "max_rounds": 150,
    "eval_every": 1000,
}
RARE: Final = {"task": "Rare", "partition": "sorted", "batch_size": 32}
#: The fault of peer 1 and the options of each row.
ROWS: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "healthy": ("", {"task": "Blobs"}),
    "healthy, one peer has all of 1 % positives": ("", RARE),
    "healthy, 0.3 % positives": ("", RARE | {"task_options": ["share=0.003"]}),
    "healthy, 0.3 % positives, 156,000 parameters": ("", RARE | {"task_options": ["share=0.003", "wide=true"]}),
    "healthy, 1 % positives, negative loss": ("", RARE | {"task_options": ["offset=-1.5"]}),
    "gradients times 30": ("gradient_scale = 30", {"task": "Blobs"}),
    "gradients times 30, negative loss": ("gradient_scale = 30", {"task": "Negative"}),
    "inputs times 40 from the middle on": ("at = 4\ninput_scale = 40", {"task": "Blobs"}),
}
#: The options of each column, and its learning rates for the twelve classes and for the rare one.
COLUMNS: Final[dict[str, tuple[dict[str, Any], tuple[float, float]]]] = {
    "SGD": ({}, (0.2, 0.02)),
    "momentum": ({"optimizer": "momentum"}, (0.02, 0.005)),
    "Adam": ({"optimizer": "adam"}, (0.01, 0.003)),
    "Adam, ring all-reduce": ({"optimizer": "adam", "algorithm": "ring-all-reduce"}, (0.01, 0.003)),
    "SGD, 5 local steps": ({"local_steps": 5, "max_rounds": 30}, (0.2, 0.02)),
}


def accuracy(fault: str, options: dict[str, Any], num_seeds: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "scenario.toml")).write_text(fault and f"[[fault]]\npeer = 1\n{fault}")
        values = {**COMMON, **options, "task": f"{__file__}:{options['task']}", "scenario": file}
        reports = [simulate(validated(values | {"seed": seed})) for seed in range(num_seeds)]
    return 100 * fmean(each["test_accuracy"] or 0.0 for each in reports)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1)
    num_seeds = parser.parse_args().seeds
    torch.set_num_threads(1)
    print("| run | " + " | ".join(COLUMNS) + " |\n|---|" + "--:|" * len(COLUMNS))
    for name, (fault, options) in ROWS.items():
        cells = []
        for own, rates in COLUMNS.values():
            values = options | own | {"lr": rates[options["task"] == "Rare"]}
            default, without = (accuracy(fault, values | {"quarantine": each}, num_seeds) for each in (True, False))
            cells.append(f"{default:.0f} ({without:.0f})")
        print(f"| {name} | " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
