"""Train an MLP on one site's shard of Fashion-MNIST at 7 x 7 pixels, or on the pooled data, and print the test accuracy as JSON."""

import argparse
import gzip
import json
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

DATA = Path("/usr/share/datasets/fashion-mnist")
LARGEST, NUM_IMAGES, NUM_TEST = 3200, 20_000, 5000


def read(name: str, header: int, size: int) -> Tensor:
    with gzip.open(DATA / f"train-{name}-ubyte.gz") as file:
        return torch.frombuffer(bytearray(file.read(header + size * NUM_IMAGES)[header:]), dtype=torch.uint8)


def train(words: list[str] | None = None) -> float:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--site", type=int, help="default: the data of all sites")
    parser.add_argument("--ratios", type=int, nargs="+", required=True, help="factor by which each site is smaller")
    parser.add_argument("--data", choices=("iid", "disjoint"), default="iid")
    parser.add_argument("--optimizer", choices=("adam", "sgd"), default="adam")
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args(words)
    torch.manual_seed(given.seed)
    images = nn.functional.avg_pool2d(read("images-idx3", 16, 784).view(-1, 28, 28) / 90 - 0.8, 4).flatten(1)
    labels = read("labels-idx1", 8, 1).long()
    order, count = NUM_TEST + torch.randperm(NUM_IMAGES - NUM_TEST), len(given.ratios)
    owners = order % count if given.data == "iid" else labels[order] * count // 10
    sites = [order[owners == site][: LARGEST // ratio] for site, ratio in enumerate(given.ratios)]
    own = torch.cat(sites) if given.site is None else sites[given.site]
    loader = DataLoader(TensorDataset(images[own], labels[own]), 32, shuffle=True)
    model = nn.Sequential(nn.Linear(49, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer: torch.optim.Optimizer = torch.optim.Adam(model.parameters(), 0.01)
    if given.optimizer == "sgd":
        optimizer = torch.optim.SGD(model.parameters(), 0.03, momentum=0.9)
    schedule = torch.optim.lr_scheduler.PolynomialLR(optimizer, given.epochs * len(loader))
    for _ in range(given.epochs):
        for x, y in loader:
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(model(x), y))
            optimizer.step()
            schedule.step()
    return float((model(images[:NUM_TEST]).argmax(1) == labels[:NUM_TEST]).float().mean())


if __name__ == "__main__":
    print(json.dumps({"accuracy": round(train(), 4)}), flush=True)
