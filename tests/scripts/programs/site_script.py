"""The script of a site, with AdamW. Without `site`, one process calculates what all sites should get. Its arguments are NAME=NUMBER.

larger: site k has 1 + k * larger times the data of site 0. limit: the steps of each site. every: of the second optimizer.
sgd, fused: other optimizers. equal: as --weighting peers. manual: no DataLoader. clamp: the script limits its weights after each step.
no_replay: the script fails if Grapevine begins a replay. stalls: site 0 validates after this step, and stops early.
limit0, planned0: the steps of site 0, and of its schedule; likewise for other sites. epochs: 3 by default.
After so many steps, site 1 does the following. pause: it waits until site 0 has a `lead`, and with `hold` for the file go.
stop: it leaves its first loop. lower: it lowers its learning rate. change: it changes its weights. overflow: its loss is infinite.
From this step on, the last site is faulty. pixels: its inputs are too large. nan: its loss is NaN. rate: its learning rate is too high."""

import os
import sys
import time
import zlib
from collections import defaultdict
from functools import partial
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

given = defaultdict(int, {name: int(value) for name, value in (word.split("=") for word in sys.argv[1:])})
site = given.get("site")
if given["no_replay"]:
    del sys.modules["grapevine.scripts.runtime.recovery.inventory"].Inventory.begin_replay
    del sys.modules["grapevine.scripts.runtime.file_access.replay"].Replay.begin_stale
factors = [1 + number * given["larger"] for number in range(given["sites"])]
torch.manual_seed(0)
data = [torch.randn(8 * 8 * factor, 80) + 0.2 * number for number, factor in enumerate(factors)]
model = nn.Sequential(nn.Linear(80, 80), nn.Tanh(), nn.Linear(80, 1))
make = (
    partial(torch.optim.SGD, momentum=0.5) if given["sgd"] else partial(torch.optim.AdamW, fused=bool(given["fused"]))
)
optimizers = [make(each.parameters(), 0.01) for each in (model[::2] if given["optimizers"] else [model])]
epochs = given["epochs"] or 3
planned = given[f"planned{site}"]
length = planned or 8 * epochs * factors[-1 if site is None else site]
schedules = [
    torch.optim.lr_scheduler.OneCycleLR(each, 0.01, length) for each in optimizers if given["schedule"] or planned
]
scaler = torch.amp.GradScaler("cpu", 1024.0, growth_interval=4, enabled=bool(given["scaler"]))
optimizers[0].register_step_post_hook(lambda each, *_: print("rate", each.param_groups[0]["lr"], flush=True))


def batches() -> object:
    return chain.from_iterable(
        data[site].split(8) if given["manual"] else DataLoader(data[site], 8) for _ in range(epochs)
    )


def loss_of(x: Tensor) -> Tensor:
    return (model(x)[:, 0] - x[:, 0]).square().mean()


def weights() -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def lead(step: int) -> int:
    return ("\n" + Path(os.environ["LOGS"], "peer-0.log").read_text()).count("\nrate ") - step


def clamp() -> None:
    if given["clamp"]:
        model[0].weight.data.clamp_(-0.1, 0.1)


def gradient_of(x: Tensor) -> Tensor:
    model.zero_grad()
    loss_of(x).backward()
    if given["clip"]:
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    return nn.utils.parameters_to_vector(each.grad for each in model.parameters())


def train_all_sites() -> None:
    """All sites have a batch in the first two steps, and then a site with 1/k of the batches in every k-th one."""
    made, last = [0] * len(data), {}
    for step in range(length):
        total, divisor = 0, 0
        for number, factor in enumerate(factors):
            is_due = step < 2 or step == made[number] * factors[-1] // factor
            if is_due:
                last[number] = gradient_of(data[number].repeat(3, 1).split(8)[made[number]])
                made[number] += 1
            if is_due and number == 1 and made[1] == given["overflow"]:
                continue
            total += last[number] * (is_due or given["equal"])
            divisor += 1 if given["equal"] or not step else factor / factors[-1]
        nn.utils.vector_to_parameters(total / divisor, [each.grad for each in model.parameters()])
        for each in (*optimizers, *schedules):
            each.step()
        clamp()


def train(stop: int) -> None:
    for step, x in enumerate(batches(), 1):
        now = {name for name, value in given.items() if value == step and site == 1}
        faults = {name for name, value in given.items() if 0 < value <= step and site == len(data) - 1}
        if "rate" in faults:
            optimizers[0].param_groups[0]["lr"] = 1.0
        x.mul_(255 if "pixels" in faults else torch.nan if "nan" in faults else 1)
        model.zero_grad()
        scaler.scale(loss_of(x) * (torch.inf if "overflow" in now else 1)).backward()
        if given["clip"]:
            scaler.unscale_(optimizers[0])
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers[: 1 if step % (given["every"] or 1) else 2]:
            optimizer.step(lambda: None) if given["closure"] else scaler.step(optimizer)
        scaler.update()
        for schedule in schedules:
            schedule.step()
        clamp()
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
        if step == given["stalls"] and site == 0 and not model.eval().training:
            break
        if step in (given["limit"], stop * (site == 1), given[f"limit{site}"]):
            break


first = weights()
train_all_sites() if site is None else train(given["stop"])
if given["loops"]:
    train(0)
lbfgs = given["lbfgs"] and torch.optim.LBFGS(model.parameters(), max_iter=3, line_search_fn="strong_wolfe")
for _ in range(given["lbfgs"]):
    lbfgs.step(lambda: (model.zero_grad(), loss := loss_of(data[site]), loss.backward())[1])
print("final", zlib.crc32(weights().numpy()))
print("error", loss_of(torch.cat(data)).item())
torch.save((first, weights()), "weights.pt")
