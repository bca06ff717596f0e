"""A training script whose gradients are large enough for buckets. It prints its results as lines "NAME JSON".

Usage: deep.py [cpu] [gloo | broken] [bfloat16] [tied] [busy] [sample=SECONDS] [steps=N] [overflow=STEP] [stall=STEP:{peer}] [memory={peer}]

gloo: stands for the backend of the fake device. tied: a layer gets its gradient twice in a backward pass. overflow: the loss is infinite
in this step. stall: process 1 stands still for 8 s in its first sum with buckets from this step on. memory: each row needs 0.5 MB, process
0 has a small fake device, and the script uses a GradScaler. It always accumulates two batches in its first steps, and has a penalty on the
weights and a parameter without a gradient. busy: the device is behind the host in each backward pass."""

import json
import sys
import time
from collections import Counter
from functools import partialmethod
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from grapevine.scripts.forward.hooks.reduction.buckets import GradientBuckets
from grapevine.scripts.forward.hooks.reduction.group import HostGroup
from tests.devices import fake
from tests.devices.device import IS_FAKE, open_device, work

OPTIONS = dict(word.partition("=")[::2] for word in sys.argv[1:])
ROWS, WIDTH = 48, 256
#: The room on the small device beside the weights. A whole batch needs 25 MB.
SMALL_BYTES = 21_000_000
is_small = OPTIONS.get("memory") == "0"
#: The streamed sums by their role, by whether buckets have left before the end of the backward pass, and by their success.
sums = Counter[str]()
#: For each streamed sum of this step, whether it went through the daemon during the backward pass.
overlapped = list[bool]()


class SlowBackward(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        work(0.001 * len(gradient))
        return gradient


class Model(nn.Module):
    def __init__(self, pause: float) -> None:
        super().__init__()
        self.unused = nn.Parameter(torch.ones(3))
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.pause = pause

    def forward(self, x: Tensor) -> Tensor:
        (time.sleep if x.is_cpu else work)(self.pause * len(x))
        if "memory" in OPTIONS:
            x.new_empty(len(x), 1 << 17)
        for layer in self.layers:
            x = layer(x).tanh()
            if "busy" in OPTIONS:
                x = SlowBackward.apply(x)
            if "tied" in OPTIONS:
                x = checkpoint(self.layers[-1], x, use_reentrant=True)
        return x[:, :1]


class GlooOnDevice:
    """A backend of torch.distributed for the fake device. Its works have ended when they are returned."""

    Options = SimpleNamespace

    def __init__(self, store: Any, rank: int, size: int, options: object) -> None:
        gloo: Any = torch.distributed.ProcessGroupGloo
        own = gloo._Options()
        own._devices = [gloo.create_device(hostname="127.0.0.1")]
        self._gloo = gloo(store, rank, size, own)

    def _run(self, name: str, tensors: list[Tensor]) -> Any:
        (ended := getattr(self._gloo, name)([values := tensors[0].cpu()])).wait()
        tensors[0].copy_(values).sum().item()
        return ended

    allreduce, broadcast = partialmethod(_run, "allreduce"), partialmethod(_run, "broadcast")


def observe(stalls: list[bool]) -> None:
    finish = GradientBuckets.finish

    def counted(buckets: GradientBuckets, gradients: dict[int, Tensor]) -> bool:
        role, is_early = buckets._role, buckets._num_flattened > 0
        if stalls and buckets._patience < 7 and stalls.pop():
            time.sleep(8)
        has_sum = finish(buckets, gradients)
        overlapped.append(is_early and has_sum and role == "vector")
        sums.update([role, "early" if is_early else "late", "done" if has_sum else "failed"])
        return has_sum

    GradientBuckets.finish = counted  # type: ignore[method-assign,assignment]


def keep_together(step: int) -> None:
    """Let the process with enough memory wait while the other one is three steps behind, but not for ever."""
    deadline = time.monotonic_ns() + 2e9 * (step > 2 and OPTIONS.get("sample") != "0")
    if is_small:
        Path(f"step-{step}").touch()
    while not Path(f"step-{step - 3}").exists() and time.monotonic_ns() < deadline:
        time.sleep(0.01)


def main() -> None:
    device, stalls = torch.device("cpu") if "cpu" in OPTIONS else open_device(), list[bool]()
    dtype = torch.bfloat16 if "bfloat16" in OPTIONS else torch.float32
    vars(sys.modules[GradientBuckets.__module__])["MIN_CPU_BYTES"] = 1 << 18
    if "gloo" in OPTIONS:
        vars(sys.modules[HostGroup.__module__])["_backend_class"] = lambda _: GlooOnDevice
    if "broken" in OPTIONS:
        vars(sys.modules[HostGroup.__module__])["_backend_class"] = lambda _: object
    observe(stalls)
    torch.manual_seed(0)
    model = Model(float(OPTIONS.get("sample", 0.006))).to(device, dtype)
    optimizer, syncs, losses = torch.optim.SGD(model.parameters(), 0.05, weight_decay=0.01), list[int](), list[float]()
    scaler = torch.amp.GradScaler(device.type, 4.0, enabled="memory" in OPTIONS)
    drains = list[int]()
    if IS_FAKE and is_small:
        fake.settings.max_bytes = fake.counts["bytes"] + SMALL_BYTES
    for step in range(int(OPTIONS.get("steps", 14))):
        batches, before = torch.randn(1 + (step < 4), ROWS, WIDTH).to(device, dtype), fake.counts["syncs"]
        stalls += [True] if f"{step}:1" == OPTIONS.get("stall") else []
        optimizer.zero_grad()
        drains_before = fake.counts["drains"]
        for x in batches:
            loss = (model(x) - x[:, :1]).square().mean() + 1e-3 * model.get_parameter("layers.0.weight").square().sum()
            model.unused.requires_grad_(step != 11)  # between the call and its backward pass
            if "busy" in OPTIONS:
                work(0.05)
            scaler.scale(loss * torch.inf if str(step) == OPTIONS.get("overflow") else loss).backward()
            model.unused.requires_grad_()
        gradients = [each.grad for each in model.parameters() if each.grad is not None]
        syncs.append(fake.counts["syncs"] - before)
        drains += [fake.counts["drains"] - drains_before] if overlapped == [True] and len(batches) == 1 else []
        overlapped.clear()
        scaler.unscale_(optimizer)
        norm = nn.utils.get_total_norm(gradients)
        if scaler.is_enabled() or norm.isfinite():
            scaler.step(optimizer)
        scaler.update()
        losses += [each.item() if each.isfinite() else 0.0 for each in (loss, norm)] + [scaler.get_scale()]
        if "memory" in OPTIONS:
            keep_together(step)
    print("sums", json.dumps(sums))
    print("drains", json.dumps(drains))
    print("syncs", json.dumps(syncs))
    print("distributed", json.dumps(torch.distributed.is_initialized()))
    print("weights", json.dumps([*torch.cat([p.flatten()[-20:] for p in model.parameters()]).tolist(), *losses]))


if __name__ == "__main__":
    main()
