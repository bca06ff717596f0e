"""Measure what --freeze-batch-norm does to the accuracy of small networks at two sites, which one process simulates.

    python bench/batch_norm.py    # about three minutes on one thread

The data are Fashion-MNIST at 7 x 7 pixels, from the Debian package dataset-fashion-mnist. The sites average their gradients and running
statistics in each step. A cell has the mean accuracy of three seeds, and the lowest one in parentheses.
"""

from __future__ import annotations

import argparse
import copy
import gzip
import statistics
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, Adam, Optimizer

from grapevine.script.gossip.batch_norm import BatchNormFreezer

FOLDER = Path("/usr/share/datasets/fashion-mnist")
STEPS, WARM_UP, BATCH, NUM_TRAIN, NUM_SEEDS = 200, 100, 32, 8000, 3
#: How frequent the classes of the other site are, relative to a site's own.
FOREIGN = {"IID": 1.0, "skewed": 1 / 6, "disjoint": 0.0}


class Case(NamedTuple):
    """ratio: the second site has a batch in one of so many steps. has_ramp: the learning rate rises linearly to `lr`."""

    classes: str
    optimizer: str
    lr: float
    depth: int = 3
    width: int = 16
    ratio: int = 1
    is_mlp: bool = False
    has_ramp: bool = False


CASES = [
    *(Case(classes, *each) for classes in FOREIGN for each in (("SGD", 0.03), ("SGD", 0.3), ("Adam", 0.003))),
    Case("disjoint", "SGD", 0.03, ratio=4),
    Case("IID", "SGD", 0.3, depth=8),
    Case("disjoint", "SGD", 0.3, depth=8),
    Case("IID", "SGD", 0.3, width=64),
    *(Case("IID", "SGD", lr, depth=2, width=64, is_mlp=True) for lr in (0.1, 0.3)),
    *(Case("IID", "SGD", lr, width=128, is_mlp=True, has_ramp=True) for lr in (0.2, 0.5)),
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


def common_step(model: nn.Module, optimizer: Optimizer, batches: list[tuple[Tensor, Tensor]], ratio: int) -> None:
    buffers = [each for each in model.buffers() if each.is_floating_point()]
    common, changed = torch.cat(buffers), []
    optimizer.zero_grad()
    for images, labels in batches:
        nn.utils.vector_to_parameters(common.clone(), buffers)
        torch.autograd.backward(functional.cross_entropy(model(images), labels) / (1 + 1 / ratio))
        changed.append(torch.cat(buffers))
    nn.utils.vector_to_parameters(torch.stack(changed).mean(0), buffers)
    optimizer.step()


def measure(case: Case, seed: int, images: Tensor, labels: Tensor) -> tuple[float, float]:
    """Return the accuracy in percent without and with freezing. Both runs have the same warm-up and the same batches."""
    torch.manual_seed(seed)
    odds = torch.stack([torch.where(labels[:NUM_TRAIN] // 5 == site, 1.0, FOREIGN[case.classes]) for site in range(2)])
    rows = torch.multinomial(odds, STEPS * BATCH, replacement=True).view(2, STEPS, BATCH)

    def train(model: nn.Module, optimizer: Optimizer, steps: range) -> None:
        for step in steps:
            optimizer.param_groups[0]["lr"] = case.lr * ((step + 1) / STEPS if case.has_ramp else 1)
            batches = [(images[each], labels[each]) for each in rows[: 1 if step % case.ratio else 2, step]]
            common_step(model, optimizer, batches, case.ratio)

    def finish(model: nn.Module, optimizer: Optimizer) -> float:
        train(model, optimizer, range(WARM_UP, STEPS))
        with torch.no_grad():
            return 100 * float((model.eval()(images[NUM_TRAIN:]).argmax(1) == labels[NUM_TRAIN:]).float().mean())

    model = (make_mlp if case.is_mlp else make_cnn)(case.depth, case.width)
    optimizer = SGD(model.parameters(), case.lr, 0.9) if case.optimizer == "SGD" else Adam(model.parameters(), case.lr)
    train(model, optimizer, range(WARM_UP))
    unfrozen = finish(*copy.deepcopy((model, optimizer)))
    freezer = BatchNormFreezer(WARM_UP)
    freezer.begin_phase(each for each in model.modules() if isinstance(each, nn.BatchNorm1d | nn.BatchNorm2d))
    freezer.after_step(WARM_UP)
    return unfrozen, finish(model, optimizer)


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    images = functional.avg_pool2d(read("images-idx3", 16).view(-1, 1, 28, 28) / 90 - 0.8, 4)
    labels = read("labels-idx1", 8).long()
    print(f"| classes | sizes | layers x channels | optimizer | not frozen | frozen after {WARM_UP} of {STEPS} steps |")
    print("|---|---|--:|---|--:|--:|")
    for case in CASES:
        columns = zip(*(measure(case, seed, images, labels) for seed in range(NUM_SEEDS)), strict=True)
        cells = " | ".join(f"{statistics.mean(each):.1f} ({min(each):.1f})" for each in columns)
        shape = f"{'MLP' if case.is_mlp else 'CNN'} {case.depth} x {case.width}"
        optimizer = f"{case.optimizer} {'rising to ' * case.has_ramp}{case.lr}"
        print(f"| {case.classes} | 1:{case.ratio} | {shape} | {optimizer} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
