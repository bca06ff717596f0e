"""The script of a site, with AdamW. Without `site`, one machine trains on the joined batches of all. Its arguments are NAME=NUMBER.

larger: site k has 1 + k * larger times the data of site 0. limit: the steps of each site. every: of the second optimizer.
After so many steps, site 1 does the following. pause: it waits until site 0 has a `lead`, and with `hold` for the file go.
stop: it leaves its first loop. lower: it lowers its learning rate. change: it changes its weights. overflow: its loss is infinite."""

from __future__ import annotations

import os
import sys
import time
import zlib
from collections import defaultdict
from itertools import chain, pairwise
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

given = defaultdict(int, {name: int(value) for name, value in (word.split("=") for word in sys.argv[1:])})
site = given.get("site")
factors = [1 + number * given["larger"] for number in range(given["sites"])]
torch.manual_seed(0)
data = [torch.randn(8 * 8 * factor, 80) + 0.2 * number for number, factor in enumerate(factors)]
model = nn.Sequential(nn.Linear(80, 80), nn.Tanh(), nn.Linear(80, 1))
optimizers = [torch.optim.AdamW(each.parameters(), 0.01) for each in (model[::2] if given["optimizers"] else [model])]
schedules = [torch.optim.lr_scheduler.OneCycleLR(each, 0.01, 24) for each in optimizers if given["schedule"]]
scaler = torch.amp.GradScaler("cpu", 1024.0, growth_interval=4, enabled=bool(given["scaler"]))
optimizers[0].register_step_pre_hook(lambda each, *_: print("rate", each.param_groups[0]["lr"], flush=True))


def batches() -> object:
    if site is not None:
        return chain.from_iterable(DataLoader(data[site], 8) for _ in range(3))
    ends = [[0, 8, *range(16 * factor, 8 * 25 * factor, 8 * factor)] for factor in factors]
    parts = ([x.repeat(3, 1)[a:b] for a, b in pairwise(each)] for x, each in zip(data, ends, strict=True))
    return map(torch.cat, zip(*parts, strict=True))


def loss_of(x: Tensor) -> Tensor:
    return (model(x)[:, 0] - x[:, 0]).square().mean()


def weights() -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def lead(step: int) -> int:
    return Path(os.environ["LOGS"], "peer-0.log").read_text().count("\nrate ") - step


def train(stop: int) -> None:
    for step, x in enumerate(batches(), 1):
        now = {name for name, value in given.items() if value == step and site in (1, None)}
        model.zero_grad()
        scaler.scale(loss_of(x) * (torch.inf if "overflow" in now else 1)).backward()
        if given["clip"]:
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers[: 1 if step % (given["every"] or 1) else 2]:
            optimizer.step(lambda: None) if given["closure"] else scaler.step(optimizer)
        scaler.update()
        for schedule in schedules:
            schedule.step()
        assert all(each.grad is not None for each in model.parameters())
        print("step", zlib.crc32(weights().numpy()), flush=True)
        if "pause" in now:
            while lead(step) < (given["lead"] or 2):
                time.sleep(0.05)
            while given["hold"] and not Path(os.environ["LOGS"], "go").exists():
                time.sleep(0.05)
            print("lead", lead(step))
        if "lower" in now:
            optimizers[0].param_groups[0]["lr"] = 1e-6
        if "change" in now:
            model[0].weight.data[70:] = 0
        if step in (given["limit"], stop * (site == 1)):
            break


first = weights()
train(given["stop"])
if given["loops"]:
    train(0)
lbfgs = given["lbfgs"] and torch.optim.LBFGS(model.parameters(), max_iter=3, line_search_fn="strong_wolfe")
for _ in range(given["lbfgs"]):
    lbfgs.step(lambda: (model.zero_grad(), loss := loss_of(data[site]), loss.backward())[1])
print("final", zlib.crc32(weights().numpy()))
print("error", loss_of(torch.cat(data)).item())
torch.save((first, weights()), "weights.pt")
