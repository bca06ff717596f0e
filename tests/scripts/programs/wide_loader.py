"""Like wide.py, with a DataLoader. Arguments: the type of its weights, and a signal that it gets between two sums."""

import os
import signal
import sys
import zlib
from itertools import islice

import torch
from emulation import Slow
from torch import nn
from torch.utils.data import DataLoader

from grapevine.scripts.runtime.step_gradients.factors import Factors


def fail(factors, project=Factors.project):
    if step >= 12 and factors._shapes[0] == (700, 800):  # the last sum of a step
        Factors.project = project
        print("pid", os.getpid(), flush=True)
        os.kill(os.getpid(), getattr(signal, sys.argv[2]))
    project(factors)


if sys.argv[2:]:
    Factors.project = fail
torch.manual_seed(0)
dtype, teacher = getattr(torch, sys.argv[1]), torch.randn(128, 4) / 11
model = nn.Sequential(nn.Linear(128, 800), Slow(), nn.GELU(), nn.Linear(800, 700), nn.GELU(), nn.Linear(700, 4)).to(
    dtype
)
optimizers = torch.optim.AdamW(model[:1].parameters(), 0.002), torch.optim.SGD(model[1:].parameters(), 0.1, 0.5)
scaler = torch.amp.GradScaler("cpu", growth_interval=5, enabled=dtype is torch.float32)
batches = iter(DataLoader(torch.randn(2400, 128), 24, shuffle=True))
for step in range(25):
    model.zero_grad()
    for x in islice(batches, 2):
        loss = (model(x.to(dtype)) - x @ teacher).square().mean()
        scaler.scale(loss * (torch.inf if step == 9 and scaler.is_enabled() else 0.5)).backward()
    for each in optimizers:
        scaler.unscale_(each)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    rank = torch.linalg.matrix_rank(model[0].weight.grad[:64, :64].float().nan_to_num(0, 0, 0), rtol=0.004)
    print("step", step, "compressed" if 0 < rank <= 7 else "whole", flush=True)
    for each in optimizers:
        scaler.step(each)
    scaler.update()
x = torch.randn(200, 128)
with torch.no_grad():
    loss = (model[2:](model[0](x.to(dtype))) - x @ teacher).square().mean().item()
    print("RESULT", loss, zlib.crc32(nn.utils.parameters_to_vector(model.parameters()).float().numpy().data))
