"""A dense network with 2.4M parameters learns Fashion-MNIST with AdamW. Sleeps emulate an accelerator that needs 0.5 s for a batch.

snapshots.py imports its parts. The last line of the output is JSON.
`seconds` is the step time in the second half of training, and `loss` is measured on held-out images."""

import argparse
import gzip
import json
import os
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

FOLDER = Path(os.environ.get("FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))
BATCH, WIDTH, HELD_OUT = 64, 1200, 3000
FORWARD_SECONDS = 0.5 / 3 / BATCH


class Device(nn.Module):
    def __init__(self, slowness: float) -> None:
        super().__init__()
        self.slowness = slowness

    def forward(self, x: Any) -> Any:
        if x.requires_grad:
            time.sleep(seconds := self.slowness * FORWARD_SECONDS * len(x))
            x.register_hook(lambda _: time.sleep(2 * seconds))
        return x


def read(name: str, header: int) -> Tensor:
    return torch.frombuffer(bytearray(gzip.decompress((FOLDER / name).read_bytes())[header:]), dtype=torch.uint8)


def make_network(device: Device) -> nn.Module:
    return nn.Sequential(
        nn.Linear(784, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, 10), device
    )


def with_ddp(network: nn.Module, power_rank: int | None) -> tuple[nn.Module, slice]:
    """Return the model to call, and this rank's shard of each batch."""
    if "RANK" not in os.environ:
        return network, slice(None)
    distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(network, bucket_cap_mb=100)
    if power_rank:
        model.register_comm_hook(PowerSGDState(None, power_rank, 2), powerSGD_hook)
    return model, slice(distributed.get_rank(), None, distributed.get_world_size())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=80)
    given = parser.parse_args()
    steps, device = given.steps, Device(1)
    torch.manual_seed(0)
    torch.set_flush_denormal(True)
    images = read("t10k-images-idx3-ubyte.gz", 16).view(-1, 784) / 255 - 0.29
    labels, loss_of = read("t10k-labels-idx1-ubyte.gz", 8).long(), nn.CrossEntropyLoss()
    network = make_network(device)
    optimizer, began = torch.optim.AdamW(network.parameters(), 1e-3, fused=True), 0.0
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
    for step, x, y in zip(range(steps), images.split(BATCH), labels.split(BATCH), strict=False):  # type: ignore[no-untyped-call]
        if step == steps // 2:
            began = time.monotonic()
        optimizer.zero_grad()
        loss_of(network(x), y).backward()
        optimizer.step()
        scheduler.step()
    seconds = (time.monotonic() - began) / (steps - steps // 2)
    with torch.no_grad():
        loss = loss_of(network(images[-HELD_OUT:]), labels[-HELD_OUT:]).item()
    print(json.dumps({"seconds": seconds, "loss": loss}), flush=True)


if __name__ == "__main__":
    main()
