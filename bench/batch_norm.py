"""Measure what --freeze-batch-norm does to the accuracy of small networks at two sites, which one process simulates.

    python bench/batch_norm.py    # several minutes on one thread

The data are Fashion-MNIST at 7 x 7 pixels, from the Debian package dataset-fashion-mnist. The sites average their gradients and running
statistics in each step. A cell has the mean accuracy of three seeds, and the lowest one in parentheses.
"""

import argparse
import copy
import gzip
import statistics
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, Adam

from grapevine.training.feature_shift import WARM_UP, FeatureShift, is_safe_to_freeze

FOLDER = Path("/usr/share/datasets/fashion-mnist")
BATCH, NUM_TRAIN, NUM_SEEDS = 32, 8000, 3
#: How frequent the classes of the other site are, relative to a site's own.
FOREIGN = {"IID": 1.0, "skewed": 1 / 6, "disjoint": 0.0}


class Case(NamedTuple):
    """The data, model and optimizer of one table row.

    Attributes:
        ratio: The second site contributes a batch once in this many steps.
        has_ramp: Whether the learning rate rises linearly to `lr`.
    """

    classes: str
    optimizer: str
    lr: float
    depth: int = 3
    width: int = 16
    ratio: int = 1
    is_mlp: bool = False
    has_ramp: bool = False
    steps: int = 200


CASES = [
    *(Case(classes, *each) for classes in FOREIGN for each in (("SGD", 0.03), ("SGD", 0.3), ("Adam", 0.003))),
    Case("disjoint", "SGD", 0.03, ratio=4),
    Case("IID", "SGD", 0.03, ratio=4),
    Case("disjoint", "SGD", 0.3, depth=8),
    Case("disjoint", "SGD", 0.3, depth=2, width=64, is_mlp=True),
    Case("disjoint", "SGD", 0.5, width=128, is_mlp=True, has_ramp=True),
    *(Case("disjoint", "SGD", lr, steps=1500) for lr in (0.03, 0.3)),
]


def read(name: str, header: int) -> Tensor:
    data = gzip.decompress((FOLDER / f"t10k-{name}-ubyte.gz").read_bytes())
    return torch.frombuffer(bytearray(data[header:]), dtype=torch.uint8)


def make_mlp(depth: int, width: int) -> nn.Module:
    layers: list[nn.Module] = [nn.Flatten()]
    for number in range(depth):
        layers += [nn.Linear(width if number else 49, width), nn.BatchNorm1d(width), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(width, 10))


def make_cnn(depth: int, width: int) -> nn.Module:
    layers: list[nn.Module] = []
    for number in range(depth):
        convolution = nn.Conv2d(width if number else 1, width, 3, stride=2 if number < 2 else 1, padding=1, bias=False)
        layers += [convolution, nn.BatchNorm2d(width), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(4 * width, 10))


class Run:
    """A simulated training run at two sites.

    Attributes:
        asked_at: The first step in which a site requested to freeze BatchNorm, or 0.
    """

    def __init__(self, case: Case) -> None:
        self.case, self.steps, self.asked_at = case, 0, 0
        self.model = (make_mlp if case.is_mlp else make_cnn)(case.depth, case.width)
        weights = self.model.parameters()
        self.optimizer = SGD(weights, case.lr, 0.9) if case.optimizer == "SGD" else Adam(weights, case.lr)
        self.layers = [each for each in self.model.modules() if isinstance(each, nn.BatchNorm1d | nn.BatchNorm2d)]
        self.shifts = [FeatureShift(self.layers) for _ in range(2)]

    def step(self, images: Tensor, labels: Tensor) -> None:
        """Train one step, given a batch for each site.

        Like `ring-all-reduce`, this divides the summed gradients and buffer updates by the mean number of batches per step.
        """
        case, divisor = self.case, 1 + 1 / self.case.ratio
        self.steps += 1
        self.optimizer.param_groups[0]["lr"] = rate = case.lr * (self.steps / case.steps if case.has_ramp else 1)
        buffers = [each for each in self.model.buffers() if each.is_floating_point()]
        common, changes = torch.cat(buffers), []
        self.optimizer.zero_grad()
        for site, (shift, stride) in enumerate(zip(self.shifts, (1, case.ratio), strict=True)):
            nn.utils.vector_to_parameters(common.clone(), buffers)
            if (self.steps - 1) % stride == 0:
                torch.autograd.backward(functional.cross_entropy(self.model(images[site]), labels[site]) / divisor)
            for layer in self.layers:  # each site counts its own batches
                layer.get_buffer("num_batches_tracked").fill_((self.steps - 1) // stride + 1)
            shift.before_average(self.steps, rate)
            changes.append(torch.cat(buffers) - common)
        nn.utils.vector_to_parameters(common + sum(changes) / divisor, buffers)
        for shift, stride in zip(self.shifts, (1, case.ratio), strict=True):
            for layer in self.layers:
                layer.get_buffer("num_batches_tracked").fill_((self.steps - 1) // stride + 1)
            shift.after_average()
            if shift.should_freeze and is_safe_to_freeze(self.layers):
                self.asked_at = self.asked_at or self.steps
        self.optimizer.step()

    def frozen_copy(self) -> Run:
        run = copy.deepcopy(self)
        run.model.eval()
        run.layers, run.shifts = [], [FeatureShift(())] * 2
        return run


def measure(case: Case, seed: int, images: Tensor, labels: Tensor) -> tuple[float, ...]:
    """Return the shift after the warm-up, and the accuracy in percent: never frozen, frozen after the warm-up, and by default."""
    torch.manual_seed(seed)
    odds = torch.stack([torch.where(labels[:NUM_TRAIN] // 5 == site, 1.0, FOREIGN[case.classes]) for site in range(2)])
    rows = torch.multinomial(odds, case.steps * BATCH, replacement=True).view(2, case.steps, BATCH)
    runs, shift = {0: (unfrozen := Run(case))}, 0.0  # by the step of freezing
    for step, batches in enumerate(rows.unbind(1), 1):
        for run in runs.values():
            run.step(images[batches], labels[batches])
        if step == WARM_UP:
            shift = max(each.shift for each in unfrozen.shifts)
        if step in (WARM_UP, unfrozen.asked_at):
            runs[step] = unfrozen.frozen_copy()
    with torch.no_grad():
        scores = [runs[step].model.eval()(images[NUM_TRAIN:]) for step in (0, WARM_UP, unfrozen.asked_at)]
    return shift, *(100 * float((each.argmax(1) == labels[NUM_TRAIN:]).float().mean()) for each in scores)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", type=int, help="the rows of the table, from 0 (default: all)")
    rows = parser.parse_args().rows
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    images = functional.avg_pool2d(read("images-idx3", 16).view(-1, 1, 28, 28) / 90 - 0.8, 4)
    labels = read("labels-idx1", 8).long()
    print(
        f"| classes | sizes | layers x channels | optimizer | steps | shift | never frozen | frozen after {WARM_UP} | default |"
    )
    print("|---|---|--:|---|--:|--:|--:|--:|--:|")
    for case in [CASES[row] for row in rows] or CASES:
        shifts, *columns = zip(*(measure(case, seed, images, labels) for seed in range(NUM_SEEDS)), strict=True)
        cells = " | ".join(f"{statistics.mean(each):.1f} ({min(each):.1f})" for each in columns)
        shape = f"{'MLP' if case.is_mlp else 'CNN'} {case.depth} x {case.width}"
        optimizer = f"{case.optimizer} {'rising to ' * case.has_ramp}{case.lr}"
        cells = f"{case.steps} | {min(shifts):.2f} to {max(shifts):.2f} | {cells}"
        print(f"| {case.classes} | 1:{case.ratio} | {shape} | {optimizer} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
