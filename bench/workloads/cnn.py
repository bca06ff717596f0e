"""An ordinary script: a CNN with 79,000 parameters learns Fashion-MNIST. Sleeps emulate an accelerator that needs 1 s for a batch.

It saves its weights after each step, and bench/six_hosts.py evaluates them after the run."""

import argparse
from pathlib import Path

import torch
from dense import Device, read  # type: ignore[import-not-found]
from snapshots import save  # type: ignore[import-not-found]
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCH = 128


def load(part: str) -> TensorDataset:
    images = read(f"{part}-images-idx3-ubyte.gz", 16).view(-1, 1, 28, 28)
    return TensorDataset(images, read(f"{part}-labels-idx1-ubyte.gz", 8).long())


def normalize(images: torch.Tensor) -> torch.Tensor:
    return (images / 255 - 0.29) / 0.35


def make_network(slowness: float = 1) -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 3, stride=2), nn.ReLU(), nn.Conv2d(16, 32, 3, stride=2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(1152, 64), nn.ReLU(), nn.Linear(64, 10), Device(slowness)),
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--slowness", type=float, default=1, help="the device takes this many times as long")
    parser.add_argument("--optimizer", choices=("sgd", "adamw"), default="sgd")
    given = parser.parse_args()
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(*load("train")[: given.steps * BATCH]), BATCH, shuffle=True)
    model = make_network(given.slowness)
    optimizer: torch.optim.Optimizer
    if given.optimizer == "sgd":
        optimizer = torch.optim.SGD(model.parameters(), 0.03, momentum=0.9)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
    criterion = nn.CrossEntropyLoss()
    for step, (images, labels) in enumerate(loader, 1):
        optimizer.zero_grad()
        criterion(model(normalize(images)), labels).backward()
        optimizer.step()
        save(model.state_dict(), Path(f"step-{step}.pt"))
    save(model.state_dict(), Path("model.pt"))


if __name__ == "__main__":
    main()
