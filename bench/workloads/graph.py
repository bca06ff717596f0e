"""A graph network that Grapevine can't shard: each sample depends on all others, and the model has no submodules.

The last line of the output is JSON. `seconds` is the total training time, and `loss` is the loss of the last step."""

import argparse
import json
import time

import torch
from torch import Tensor, nn

NODES, WIDTH = 1024, 256


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weights = nn.Parameter(torch.randn(3, WIDTH, WIDTH) / WIDTH**0.5)

    def forward(self, x: Tensor, adjacency: Tensor) -> Tensor:
        for weight in self.weights:
            x = x + torch.tanh(adjacency @ x @ weight)
        return x


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=400)
    steps = parser.parse_args().steps
    torch.manual_seed(0)
    model, loss_of = Network(), nn.MSELoss()
    (x, y), adjacency = torch.randn(2, NODES, WIDTH), (torch.rand(NODES, NODES) < 0.01) / 10
    optimizer, began = torch.optim.Adam(model.parameters()), time.monotonic()
    for _ in range(steps):
        optimizer.zero_grad()
        (loss := loss_of(model(x, adjacency), y)).backward()
        optimizer.step()
    print(json.dumps({"seconds": time.monotonic() - began, "loss": loss.item()}), flush=True)


if __name__ == "__main__":
    main()
