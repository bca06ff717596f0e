"""A script that stops early on sums over its training batches, which it keeps in local variables and in a meter.

From step SLOW on, it is slow until the file GO exists. With WINDOW, it also stops inside an epoch if its batches are tiny."""

import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Meter:
    def __init__(self):
        self.total = 0


def main():
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(torch.randn(80, 2) / 10), batch_size=8, shuffle=True)
    model = nn.Linear(2, 1)
    nn.init.zeros_(model.bias)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    best, step, history = float("inf"), 0, []
    for epoch in range(30):
        total, seen, began = 0.0, Meter(), time.monotonic()
        for (x,) in loader:
            size = len(x)
            optimizer.zero_grad()
            output = model(x)
            loss = nn.functional.mse_loss(output, torch.ones(size, 1))
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 100)
            step += 1
            optimizer.step()
            total += loss.item() * size
            seen.total += len(output.view(size, 1))
            print(f"step {step} has {size} samples", flush=True)
            if step >= int(os.environ.get("SLOW", 54)) and not Path(os.environ.get("GO", ".")).exists():
                time.sleep(0.3)
            if "WINDOW" in os.environ and step == 9 and seen.total < 30:
                return
        assert 0 <= time.monotonic() - began < 600
        history.append(total / len(loader.dataset))
        best = min(best, history[-1])
        print(f"result {epoch}: {seen.total} samples, loss {history[-1]:.2f}, best {best:.2f}, sum {sum(history):.1f}")
        if history[-1] < float(os.environ.get("TARGET", 0.04)):
            break


main()
