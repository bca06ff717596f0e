"""A training run whose result hardly depends on rounding, for bench/soak_script.py. A sleep inside the model emulates an accelerator.

    python bench/workloads/steady.py STEPS SECONDS_OF_A_STEP

Its DataLoader has workers, which augment the samples and are busy for a tenth of a step.
It saves its weights and all its losses in result.pt.
"""

import random
import sys
import time
from itertools import chain, repeat

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

BATCH, WORKERS = 32, 2


class Augmented(Dataset[Tensor]):
    def __init__(self) -> None:
        self.samples = torch.randn(200 * BATCH, 16)

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> Tensor:
        time.sleep(0.1 * float(sys.argv[2]) * WORKERS / BATCH)
        return self.samples[index] * random.uniform(0.9, 1.1) + torch.randn(64, 16)


class Device(nn.Tanh):
    def forward(self, x: Tensor) -> Tensor:
        time.sleep(float(sys.argv[2]) * len(x) / BATCH)
        return super().forward(x)


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 400), Device(), nn.Linear(400, 400), nn.Tanh(), nn.Linear(400, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.003, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps := int(sys.argv[1]))
losses = []
loader = DataLoader(Augmented(), BATCH, shuffle=True, num_workers=WORKERS, multiprocessing_context="fork")
for step, views in zip(range(1, steps + 1), chain.from_iterable(repeat(loader)), strict=False):
    inputs = views.mean(1)
    optimizer.zero_grad()
    loss = (model(inputs) - inputs[:, :1].sin()).square().mean()
    loss.backward()
    optimizer.step()
    scheduler.step()
    losses.append(loss.item())
    if not step % 10:
        print("step", step, flush=True)
torch.save({**model.state_dict(), "losses": torch.tensor(losses)}, "result.pt")
