"""Measure the throughput of an own task with stragglers: with default options, and with `--chunks 8`.

    python bench/task_stragglers.py [--seconds 8]

Four real D-PSGD peers train a small model, whose forward pass sleeps for 5 ms per sample. So each peer has the speed of a dedicated
device, on which chunks have no overhead. That is their best case. The host should be otherwise idle.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine import Task

SAMPLE_SECONDS = 0.005
#: The value of --straggler in each row. Without one, the model itself changes its speed at random, every `SPEED_SECONDS`.
STRAGGLERS = {"one 4x straggler": "0=4x", "random speed in each round": "all=exp:1.0", "random speed every 0.1 s": ""}
SPEED_SECONDS = 0.1
#: The task and the options of each column. The first one is the reference.
COLUMNS = {
    "`--chunks 8`": ("MeanLoss", "--chunks", "8"),
    "default, mean loss": ("MeanLoss",),
    "default, class weights": ("ClassWeights",),
    "default, hook with `self.net`": ("OwnModule",),
}


class SlowLinear(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        for _ in range(len(inputs) * self.training):
            delay = random.Random(f"{os.getpid()} {time.monotonic() // SPEED_SECONDS}").expovariate(1.0)
            time.sleep(SAMPLE_SECONDS * (1 + delay * ("RANDOM_SPEED" in os.environ)))
        return super().forward(inputs)


class MeanLoss(Task):
    weight: Tensor | None = None

    def model(self) -> nn.Module:
        return SlowLinear(20, 2)

    def train_data(self) -> TensorDataset:
        inputs = torch.randn(4000, 20, generator=torch.Generator().manual_seed(0))
        return TensorDataset(inputs, (inputs[:, 0] > 1).long())

    test_data = train_data

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets, self.weight)


class ClassWeights(MeanLoss):
    weight = torch.tensor([1.0, 5.0])


class OwnModule(MeanLoss):
    """Its optimizer step uses the module, so it waits for a running pass."""

    def model(self) -> nn.Module:
        self.net = super().model()
        return self.net

    def before_optimizer_step(self, params: object) -> None:
        nn.utils.clip_grad_norm_(self.net.parameters(), 1.0)


def samples_per_second(seconds: float, straggler: str, task: str, *options: str) -> float:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "report.json")
        command = [sys.executable, "-m", "grapevine", "up", "--task", f"{Path(__file__).stem}:{task}", *options]
        command += [
            "--peers",
            "4",
            "--algorithm",
            "dpsgd",
            "--straggler",
            straggler or "0=1x",
            "--max-seconds",
            str(seconds),
        ]
        command += ["--eval-samples", "16", "--save", "none", "--report", str(path)]
        env = os.environ if straggler else {**os.environ, "RANDOM_SPEED": "1"}
        subprocess.run(
            command, env=env, cwd=Path(__file__).parent, check=True, stdout=subprocess.DEVNULL, timeout=seconds + 120
        )
        return int(json.loads(path.read_text())["samples"]) / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=8.0, help="the training time of each run")
    seconds = parser.parse_args().seconds
    print(f"| samples per second | {' | '.join(COLUMNS)} |\n|---|{'--:|' * len(COLUMNS)}")
    for name, straggler in STRAGGLERS.items():
        rates = [samples_per_second(seconds, straggler, *column) for column in COLUMNS.values()]
        print(f"| {name} | {' | '.join(f'{rate:.0f} ({rate / rates[0]:.2f})' for rate in rates)} |")


if __name__ == "__main__":
    main()
