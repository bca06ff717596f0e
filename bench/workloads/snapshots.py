"""Trains the network of dense.py, and saves its weights every few steps. bench/loss_over_time.py evaluates them after the run.

The variable RANK selects DDP. Only DDP also saves its optimizer, because it must restart after the loss of a peer."""

import argparse
import os
import time
from pathlib import Path

import torch
from dense import BATCH, Device, make_network, read, with_ddp  # type: ignore[import-not-found]
from torch import nn

SAVED_EVERY = 10


def save(content: object, path: Path) -> None:
    torch.save(content, partial := path.with_suffix(".partial"))
    partial.replace(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--power-rank", type=int, help="the rank of DDP's PowerSGD hook")
    parser.add_argument("--machine", type=int, default=int(os.environ.get("RANK", 0)))
    parser.add_argument("--straggler", type=int, help="this peer is four times slower")
    given = parser.parse_args()
    torch.manual_seed(0)
    torch.set_flush_denormal(True)
    images = read("train-images-idx3-ubyte.gz", 16).view(-1, 784)
    labels = read("train-labels-idx1-ubyte.gz", 8).long()
    network = make_network(Device(4 if given.machine == given.straggler else 1))
    optimizer, first = torch.optim.AdamW(network.parameters(), fused=True), 0
    if (checkpoint := Path("checkpoint.pt")).exists():
        first, state = torch.load(checkpoint)
        optimizer.load_state_dict(state)
        network.load_state_dict(torch.load(f"step-{first}.pt")[1])
    model, own = with_ddp(network, given.power_rank)
    for step in range(first + 1, given.steps + 1):
        rows = slice(step * BATCH, (step + 1) * BATCH)
        optimizer.param_groups[0]["lr"] = 3e-4 * (1 - (step - 1) / given.steps)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images[rows][own] / 255 - 0.29), labels[rows][own]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        if step % SAVED_EVERY == 0 and not given.machine:
            save((time.monotonic(), network.state_dict()), Path(f"step-{step}.pt"))
            if model is not network:
                save((step, optimizer.state_dict()), checkpoint)
    if model is not network:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
