"""A small ordinary training script. Its arguments are NAME=NUMBER.

site: its number. more: further batches for each number of a site. seeds: each site has another seed. sample: seconds for each sample.
slow: the site that is ten times slower. fixed: the same, but however small its batches are. The training also ends
with the epoch in which the file of the variable END appears."""

import os
import sys
import time
import zlib

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

given = {"site": 0, "batches": 10, "epochs": 3, "more": 0, "seeds": 0, "sample": 0.001, "slow": -1, "fixed": -1}
given |= {name: float(value) for name, value in (word.split("=") for word in sys.argv[1:])}
site = int(given["site"])
size = 16 * int(given["batches"] + site * given["more"])
x = torch.randn(size, 8, generator=torch.Generator().manual_seed(site if given["more"] else 0))
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), 16, shuffle=True)
torch.manual_seed(site if given["seeds"] else 0)
model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.05)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, int(given["epochs"]) * len(loader))
step = 0
for _ in range(int(given["epochs"])):
    for inputs, targets in loader:
        time.sleep(
            given["sample"] * (160 if site == given["fixed"] else len(inputs) * (1 + 9 * (site == given["slow"])))
        )
        optimizer.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        optimizer.step()
        schedule.step()
        step += 1
        print("step", step, "samples", len(inputs), flush=True)
    if os.path.exists(os.environ.get("END", "")):
        break
weights = {name: each for name, each in model.state_dict().items() if each.is_floating_point()}
print("weights", zlib.crc32(repr([each.tolist() for each in weights.values()]).encode()))
print("schedule", schedule.last_epoch - step)
print("error", (model.eval()(x) - x.sum(1, keepdim=True)).square().mean().item() / 8)
torch.save(weights, f"model-{site}.pt")
