"""A training script that writes its results with several libraries. All samples of a batch are equal, so the engines agree."""

# ruff: noqa: T201

import os
import shutil
import sqlite3
import struct
import subprocess
import time
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file, save_file
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, EPOCH_STEPS = 9, 6


class EventWriter:
    """Writes records with the framing of TensorBoard, where that is not installed."""

    def __init__(self, folder: str) -> None:
        self._file = open(f"{folder}/events.out.tfevents.{time.time_ns()}", "wb")  # noqa: SIM115
        self.flush, self.close = self._file.flush, self._file.close
        self.add_scalar("header", 0.0, 0)

    def add_scalar(self, name: str, value: float, step: int) -> None:
        self._file.write(struct.pack("<Q4x", len(name)) + name.encode() + bytes(4))


def main() -> None:
    shutil.rmtree("out", ignore_errors=True)
    os.mkdir(out := os.path.abspath("out"))
    events = (import_module("torch.utils.tensorboard").SummaryWriter if find_spec("tensorboard") else EventWriter)(out)
    database = sqlite3.connect("out/scores.db")
    database.execute("CREATE TABLE scores(epoch PRIMARY KEY, score)")
    torch.manual_seed(0)
    x = (1 + 0.05 * torch.randn(EPOCH_STEPS, 4)).repeat_interleave(8, 0)
    model, loader = torch.nn.Linear(4, 4), DataLoader(TensorDataset(x), 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for epoch in range(EPOCHS):
        model.train()
        for (inputs,) in loader:
            optimizer.zero_grad()
            loss: Any = (model(inputs) - 10).square().mean()
            loss.backward()
            optimizer.step()
            time.sleep(float(os.environ.get("PAUSE", 0)))
        model.eval()
        with torch.no_grad():
            predictions = model(x[:1])
        score = predictions.mean().item()
        print("saving", epoch, flush=True)
        torch.save(model.state_dict(), f"{out}/{epoch}.pt")
        save_file(model.state_dict(), f"out/{epoch}.safetensors")
        np.savetxt(f"out/{epoch}.txt", predictions.numpy())
        with database:
            database.execute("INSERT INTO scores VALUES (?, ?)", (epoch, score))
        events.add_scalar(f"epoch-{epoch}-score", score, epoch)
        events.flush()
        subprocess.run(
            f"cp out/{epoch}.pt {out}/{epoch}.copy.pt; echo {score} >> out/child.txt", shell=True, check=True
        )
        print("finished", epoch, flush=True)
    events.close()
    database.close()
    torch.save(load_file("out/1.safetensors"), "out/best.pt")


if __name__ == "__main__":
    main()
