"""A training whose result hardly depends on rounding, for bench/soak_script.py. A sleep inside the model stands for an accelerator.

    python bench/workloads/steady.py STEPS SECONDS_OF_A_STEP

It saves its weights and all its losses in result.pt.
"""

from __future__ import annotations

import sys
import time

import torch
from torch import Tensor, nn

BATCH = 32


class Device(nn.Tanh):
    def forward(self, x: Tensor) -> Tensor:
        time.sleep(float(sys.argv[2]) * len(x) / BATCH)
        return super().forward(x)


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 400), Device(), nn.Linear(400, 400), nn.Tanh(), nn.Linear(400, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.003, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps := int(sys.argv[1]))
losses = []
for step in range(1, steps + 1):
    inputs = torch.randn(BATCH, 16)
    optimizer.zero_grad()
    loss = (model(inputs) - inputs[:, :1].sin()).square().mean()
    loss.backward()
    optimizer.step()
    scheduler.step()
    losses.append(loss.item())
    if not step % 10:
        print("step", step, flush=True)
torch.save({**model.state_dict(), "losses": torch.tensor(losses)}, "result.pt")
