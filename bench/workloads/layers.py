"""A training loop with many large parameters, which bench/devices.py runs alone, with `grapevine run` and with torch DDP.

With --step-ms, each layer takes an equal fraction of this time for a full batch, a third of it in the forward pass, and needs almost no
CPU time. Otherwise the layers are real linear ones.

The last line of the output has the results as JSON:
    step: The median step time after the warm-up, in seconds.
    loss: The last training loss.
"""

import argparse
import json
import os
import statistics
import time
from itertools import pairwise

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel


class Emulated(nn.Module):
    """An emulated layer with two parameters that takes `seconds` per sample."""

    def __init__(self, size: int, seconds: float) -> None:
        super().__init__()
        self.weight, self.bias = nn.Parameter(torch.randn(size)), nn.Parameter(torch.zeros(1))
        self.seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self.seconds / 3 * len(x))
        outputs = x + self.weight.mean() + self.bias
        if outputs.requires_grad:
            outputs.register_hook(lambda _: time.sleep(2 * self.seconds / 3 * len(x)))  # type: ignore[no-untyped-call]
        return outputs


def open_device(name: str) -> torch.device:
    if name != "accelerator":
        return torch.device(name)
    torch.accelerator.set_device_index(int(os.environ.get("LOCAL_RANK", 0)))
    return torch.device(str(torch.accelerator.current_accelerator()), torch.accelerator.current_device_index())


def make_model(given: argparse.Namespace) -> tuple[nn.Module, int]:
    """Return the model and the width of its inputs."""
    size = given.parameters // given.layers
    if given.step_ms:
        seconds = given.step_ms / 1000 / given.layers / given.batch
        return nn.Sequential(*(Emulated(size, seconds) for _ in range(given.layers))), 1
    width = round(size**0.5)
    return nn.Sequential(*(each for _ in range(given.layers) for each in (nn.Linear(width, width), nn.Tanh()))), width


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", choices=["cpu", "accelerator"], default="cpu")
    parser.add_argument("--parameters", type=int, default=25_000_000)
    parser.add_argument("--layers", type=int, default=25)
    parser.add_argument("--batch", type=int, default=64)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--warm-up", type=int, default=10)
    parser.add_argument("--step-ms", type=float, default=0.0)
    given = parser.parse_args()
    device = open_device(given.device)
    torch.manual_seed(0)
    model, width = make_model(given)
    optimizer, rank, size = torch.optim.SGD(model.to(device).parameters(), 1e-3), 0, 1
    if "RANK" in os.environ:
        dist.init_process_group(dist.Backend.default_device_backend_map[device.type])
        model, rank, size = DistributedDataParallel(model), dist.get_rank(), dist.get_world_size()
    x, times = torch.randn(given.batch, width).to(device)[rank::size], []
    for _ in range(given.steps):
        optimizer.zero_grad()
        loss = (model(x) - 1).square().mean()
        loss.backward()
        optimizer.step()
        loss.item()
        times.append(time.monotonic())
    step = statistics.median(after - before for before, after in pairwise(times[given.warm_up - 1 :]))
    if not rank:
        print(json.dumps({"step": step, "loss": loss.item()}), flush=True)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
