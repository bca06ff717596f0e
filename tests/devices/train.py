"""An ordinary training script for the device. It prints its results as lines "NAME JSON".

Usage: train.py [steps=N] [sample=SECONDS] [after=FILE] [blocking] [default_device] [slow_gradients] [slow_uploads] [open_end] [busy]

It has what scripts on GPUs have: channels_last, a fused optimizer, and a frozen layer and a constant buffer that are larger than the rest.
sample: the time of the device for each sample. after: begin when this file exists. The script creates "step-N" after each step, and
"awaits-FILE". blocking: the model waits for the device. slow_gradients: on the fake device, a copy of the gradient takes 40 ms.
slow_uploads: the same with 400 ms, only in the step of the optimizer. open_end: the test can end the training early.
busy: it clips the gradients, and the device has queued work in each part of the step."""

import json
import math
import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from tests.devices import fake
from tests.devices.device import open_device, work
from tests.scripts.programs import open_end

OPTIONS = dict(word.partition("=")[::2] for word in sys.argv[1:])
STEPS, ROWS = int(OPTIONS.get("steps", 12)), 16
rows_computed = 0


class Model(nn.Module):
    scales: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.first, self.frozen, self.last = nn.Conv2d(2, 4, 2), nn.Linear(16, 1 << 13), nn.Linear(16, 1)
        self.frozen.requires_grad_(False)
        self.register_buffer("scales", torch.rand(16, 1 << 13))

    def forward(self, x: Tensor) -> Tensor:
        global rows_computed
        rows_computed += len(x)
        work(float(OPTIONS.get("sample", 0)) * len(x))
        if "blocking" in OPTIONS:
            torch.accelerator.synchronize()
        hidden = self.first(x).flatten(1).tanh()
        result: Tensor = self.last(hidden + (hidden @ self.frozen.weight[:16]) * self.scales[0, :16])
        return result


def keep_busy() -> None:
    if "busy" in OPTIONS and "sample" in OPTIONS:
        work(0.04)


def main() -> None:
    global rows_computed
    device = open_device()
    torch.manual_seed(0)
    model = Model().to(device, memory_format=torch.channels_last)  # type: ignore[call-overload]
    x = torch.randn(STEPS * ROWS, 2, 3, 3)
    loader = DataLoader(TensorDataset(x, x[:, 0, 0, :1]), ROWS)
    if "default_device" in OPTIONS:
        torch.set_default_device(device)
    optimizer, noise, syncs = torch.optim.AdamW(model.parameters(), 0.01, fused=True), [], []
    Path(f"awaits-{OPTIONS.get('after')}").touch()
    while not Path(OPTIONS.get("after", ".")).exists():
        time.sleep(0.02)
    for step, (inputs, targets) in enumerate(loader):
        if "open_end" in OPTIONS and open_end.has_ended(step):
            break
        rows_computed = 0
        inputs, targets, before = inputs.to(device), targets.to(device), fake.counts["syncs"]
        fake.settings.bytes_per_second = 212 / 0.04 if "slow_gradients" in OPTIONS else math.inf
        noise.append(torch.rand((), device=device))
        optimizer.zero_grad()
        keep_busy()
        loss = (model(inputs) - targets).square().mean()
        keep_busy()
        loss.backward()
        if "busy" in OPTIONS:
            keep_busy()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        if "slow_uploads" in OPTIONS:
            fake.settings.bytes_per_second = 212 / 0.4
        optimizer.step()
        fake.settings.bytes_per_second = math.inf
        syncs.append(fake.counts["syncs"] - before)
        Path(f"step-{step}").touch()
        if 0 < rows_computed < ROWS:
            print("shard", step, flush=True)
    print("to_host_bytes", fake.counts["to_host_bytes"])
    print("syncs", json.dumps(syncs))
    print("noise", json.dumps(torch.stack(noise).tolist()))
    print("weights", json.dumps(torch.cat([p.flatten() for p in model.parameters() if p.requires_grad]).tolist()))


if __name__ == "__main__":
    main()
