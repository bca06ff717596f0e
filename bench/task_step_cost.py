"""Measure the CPU time that the peer of a task needs for a step, beside that of a plain PyTorch loop (Linux).

    python bench/task_step_cost.py [--repeats 3]

Two D-PSGD peers train an MLP with AdamW and gradient clipping, with a barrier. The time includes all threads and child processes of a
peer, but not its start. The host should be otherwise idle.
"""

import argparse
import os
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine import Task

BATCH, WARM_UP = 32, 10
#: The width of the layers, and the number of measured steps.
SIZES: Final = {128: 800, 512: 200, 1792: 25}
_marks: list[float] = []


def cpu_seconds() -> float:
    """Return the CPU time of this process and its running children."""
    seconds = time.process_time()
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            if int(path.read_text().rpartition(")")[2].split()[1]) == os.getpid():
                seconds += time.clock_gettime(~int(path.parent.name) << 3 | 2)  # as in clock_getcpuclockid(3)
    return seconds


class Mlp(Task):
    def __init__(self) -> None:
        self.width = int(os.environ["WIDTH"])

    def model(self) -> nn.Module:
        hidden = [layer for _ in range(3) for layer in (nn.Linear(self.width, self.width), nn.Tanh())]
        return nn.Sequential(*hidden, nn.Linear(self.width, 10))

    def train_data(self) -> TensorDataset:
        inputs = torch.randn(4096, self.width, generator=torch.Generator().manual_seed(0))
        return TensorDataset(inputs, inputs[:, :10].argmax(1))

    test_data = train_data

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)

    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        nn.utils.clip_grad_norm_(params.values(), 1.0)
        last = WARM_UP + SIZES[self.width]
        _marks.append(cpu_seconds() if len(_marks) in (WARM_UP, last) else 0.0)
        if len(_marks) == last + 1:
            os.write(1, f"SECONDS {(_marks[last] - _marks[WARM_UP]) / SIZES[self.width]:.9f}\n".encode())


def plain_seconds() -> float:
    task = Mlp()
    model, (inputs, targets), marks = task.model(), task.train_data()[:BATCH], []
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    for _ in range(WARM_UP + SIZES[task.width] + 1):
        optimizer.zero_grad()
        torch.autograd.backward(task.loss(model(inputs), targets))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        marks.append(time.process_time())
    return (marks[-1] - marks[WARM_UP]) / SIZES[task.width]


def peer_seconds(steps: int) -> float:
    options = (
        f"--task {Path(__file__).stem}:Mlp --peers 2 --algorithm dpsgd --closing barrier --optimizer adamw --lr 1e-5"
    )
    options += (
        f" --batch-size {BATCH} --max-rounds {WARM_UP + steps + 2} --eval-every 1000 --eval-samples 2 --save none"
    )
    env = {**os.environ, "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", "grapevine", "up", *options.split()]
    output = subprocess.check_output(command, cwd=Path(__file__).parent, env=env, text=True, timeout=300)
    return statistics.fmean(map(float, re.findall(r"SECONDS ([\d.]+)", output)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3, help="each figure is the median of this many runs")
    given = parser.parse_args()
    torch.set_num_threads(1)
    print("| parameters | plain loop | task |\n|--:|--:|--:|")
    for width, steps in SIZES.items():
        os.environ["WIDTH"] = str(width)
        runs = [peer_seconds(steps) for _ in range(given.repeats)]
        times = [plain_seconds(), statistics.median(runs)]
        cells = " | ".join(f"{1000 * each:.2f} ms ({each / times[0]:.2f})" for each in times)
        print(f"| {sum(each.numel() for each in Mlp().model().parameters()):,} | {cells} |")


if __name__ == "__main__":
    main()
