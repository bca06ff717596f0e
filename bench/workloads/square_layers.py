"""Square linear layers with AdamW, as a task and as a script. Their activations need almost no memory.

The variable PARAMETERS sets the size of the model, and DEVICE may be "fake". Each training pass prints an empty line.
The script ends when the file `end` exists, or after the number of steps in its argument.
"""

import math
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

from grapevine import Task

LAYERS, BATCH, SAMPLES = 40, 6, 64
WIDTH: Final = round(math.sqrt(int(os.environ["PARAMETERS"]) / LAYERS))
DEVICE: Final = os.environ.get("DEVICE", "cpu")
#: The pause in each pass. It leaves the cores to the daemons, and gives a small model steps of a similar length.
PAUSE_SECONDS: Final = 0.1

if DEVICE == "fake":
    sys.path.append(str(Path(__file__).parents[1]))
    from support.peak_memory import watch_fake_device

    watch_fake_device(Path(f"fake-{os.getpid()}.json"))


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))

    def forward(self, x: Tensor) -> Tensor:
        x = x.expand(-1, WIDTH)
        for layer in self.layers:
            x = x + layer(x) / LAYERS
        if self.training:
            time.sleep(PAUSE_SECONDS)
            os.write(1, b"\n")
        return x.mean(1, keepdim=True)


def samples(count: int) -> Dataset[Any]:
    x = torch.randn(count, 1, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, 2 * x)


class Layers(Task):
    defaults = {"optimizer": "adamw", "lr": 1e-4, "batch_size": BATCH, "eval_samples": BATCH}  # noqa: RUF012

    def model(self) -> nn.Module:
        return Model()

    def train_data(self) -> Dataset[Any]:
        return samples(SAMPLES)

    def test_data(self) -> Dataset[Any]:
        return samples(BATCH)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.mse_loss(outputs, targets)


if __name__ == "__main__":
    torch.manual_seed(0)
    model = Model().to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, foreach=False)
    for inputs, targets in DataLoader(samples(BATCH * int(sys.argv[1])), BATCH):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs.to(DEVICE)), targets.to(DEVICE)).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        if os.access("end", os.F_OK):
            break
