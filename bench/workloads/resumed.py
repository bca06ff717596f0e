"""The script of resume.py: AdamW on 25M parameters in 161 tensors, as many as ResNet-50 has.

Arguments: the step of the checkpoint, the milliseconds to load a batch, and the names of extras. With the variable PAUSE, it produces the
checkpoint. Otherwise it trains a few steps beyond, and writes the clocks after each step into clocks.json."""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

WIDTH, BLOCKS, BATCH, REAL_STEPS = 686, 53, 32, 5
steps, loading, extras = int(sys.argv[1]), float(sys.argv[2]) / 1000, sys.argv[3:]
pause, takes_shortcut = float(os.environ.get("PAUSE", "0")), False


class Batches(Dataset[tuple[Tensor, Tensor]]):
    def __init__(self) -> None:
        self.batches = [(torch.randn(BATCH, WIDTH), torch.randint(10, (BATCH,))) for _ in range(16)]

    def __len__(self) -> int:
        return steps + REAL_STEPS

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        if loading and not takes_shortcut:
            time.sleep(loading)
        return self.batches[index % len(self.batches)]


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        blocks = [(nn.Linear(WIDTH, WIDTH, bias=False), nn.BatchNorm1d(WIDTH), nn.ReLU()) for _ in range(BLOCKS)]
        self.body, self.head = nn.Sequential(*(layer for block in blocks for layer in block)), nn.Linear(WIDTH, 10)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(x if takes_shortcut else self.body(x))
        return scores


torch.manual_seed(0)
model, clocks = Model(), []
optimizer = torch.optim.AdamW(model.parameters())
scaler = torch.GradScaler("cpu", enabled="scaler" in extras)
for step, (x, y) in enumerate(DataLoader(Batches(), collate_fn=lambda batches: batches[0]), 1):
    if pause and step == steps:
        time.sleep(pause)  # until a checkpoint is due
    optimizer.zero_grad(set_to_none=takes_shortcut or "keep-grads" not in extras)
    loss = nn.functional.cross_entropy(model(x), y)
    torch.autograd.backward(scaler.scale(loss))
    if "clip" in extras:
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    clocks.append((time.monotonic(), time.process_time(), loss.item()))
    takes_shortcut = bool(pause) and step >= REAL_STEPS
    if pause and step == steps:
        sys.exit(77)
Path("clocks.json").write_text(json.dumps(clocks))
