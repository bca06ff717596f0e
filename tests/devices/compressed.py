"""A training with many large matrices, for `--compress`. Usage: compressed.py [tf32]

It prints the copied bytes and the synchronisations of each step, and a part of its gradient."""

import json
import sys

import torch
from torch import Tensor, nn

from tests.devices import fake
from tests.devices.device import open_device, work

SIDE, NUM_MATRICES = 128, 12


class Model(nn.ModuleList):
    def forward(self, x: Tensor) -> Tensor:
        work(0.03 * len(x))
        return torch.stack([layer(x)[:, :16] for layer in self]).mean(0)


def main() -> None:
    device = open_device()
    torch.backends.cuda.matmul.allow_tf32 = "tf32" in sys.argv
    torch.manual_seed(0)
    model = Model(nn.Linear(SIDE, SIDE) for _ in range(NUM_MATRICES)).to(device)
    optimizer, steps = torch.optim.SGD(model.parameters(), 0.1), []
    for x in torch.randn(12, 16, SIDE).to(device):
        before = fake.counts.copy()
        optimizer.zero_grad()
        (model(x) - x[:, :16]).square().mean().backward()
        optimizer.step()
        counts, gradient = fake.counts - before, next(model.parameters()).grad
        assert gradient is not None
        steps.append({**counts, "gradient": gradient[:16, :16].tolist()})
    print("steps", json.dumps(steps))


if __name__ == "__main__":
    main()
