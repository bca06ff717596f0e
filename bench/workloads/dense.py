"""A dense network with 2.4M parameters learns Fashion-MNIST with AdamW. Sleeps emulate an accelerator that needs 0.5 s for a batch.

Variables: STEPS; SLOWNESS multiplies the sleeps; the process group is killed in step KILL_AT; RANK selects DDP, and POWER_RANK its hook."""

import gzip
import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

FOLDER = Path(os.environ.get("FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))
STEPS, BATCH, WIDTH, HELD_OUT = int(os.environ.get("STEPS", 80)), 64, 1200, 3000
FORWARD_SECONDS = float(os.environ.get("SLOWNESS", 1)) * 0.5 / 3 / BATCH


class Device(nn.Module):
    def forward(self, x: Any) -> Any:
        if x.requires_grad:
            time.sleep(seconds := FORWARD_SECONDS * len(x))
            x.register_hook(lambda _: time.sleep(2 * seconds))
        return x


def read(name: str, header: int) -> Tensor:
    return torch.frombuffer(bytearray(gzip.decompress((FOLDER / name).read_bytes())[header:]), dtype=torch.uint8)


def main() -> None:
    torch.manual_seed(0)
    torch.set_flush_denormal(True)
    images = read("t10k-images-idx3-ubyte.gz", 16).view(-1, 784) / 255 - 0.29
    labels, loss_of = read("t10k-labels-idx1-ubyte.gz", 8).long(), nn.CrossEntropyLoss()
    network = nn.Sequential(
        nn.Linear(784, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, 10), Device()
    )
    model: Any = network
    own = slice(int(os.environ.get("RANK", 0)), None, int(os.environ.get("WORLD_SIZE", 1)))
    if "RANK" in os.environ:
        distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(network, bucket_cap_mb=100)
        if "POWER_RANK" in os.environ:
            state = PowerSGDState(None, int(os.environ["POWER_RANK"]), 2)
            model.register_comm_hook(state, powerSGD_hook)
    optimizer, began = torch.optim.AdamW(network.parameters(), 1e-3, fused=True), 0.0
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)
    for step, x, y in zip(range(STEPS), images.split(BATCH), labels.split(BATCH), strict=False):  # type: ignore[no-untyped-call]
        if step == STEPS // 2:
            began = time.monotonic()
        if str(step) == os.environ.get("KILL_AT"):
            os.killpg(0, signal.SIGKILL)
        optimizer.zero_grad()
        loss_of(model(x[own]), y[own]).backward()
        optimizer.step()
        scheduler.step()
    seconds = (time.monotonic() - began) / (STEPS - STEPS // 2)
    with torch.no_grad():
        print("RESULT", seconds, loss_of(network(images[-HELD_OUT:]), labels[-HELD_OUT:]).item(), flush=True)


if __name__ == "__main__":
    main()
