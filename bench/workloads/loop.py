"""An ordinary training loop with AdamW and a schedule, which bench/scripts.py runs alone, with `grapevine run` and with torch DDP.

    python bench/workloads/loop.py --sample-ms 2
    grapevine run --local 4 bench/workloads/loop.py --sample-ms 2 --machine {peer} --slowness 1 1 1 10
    torchrun --nproc-per-node 4 bench/workloads/loop.py --sample-ms 2

--sample-ms emulates an accelerator: the model sleeps this long per sample, a third of it in the forward pass. --slowness multiplies this
time, with one number for each peer. --delay multiplies it by 1 + Exp(this mean), drawn for each peer and step. --load-ms is a sleep
in the data set. --validation evaluates this many samples after each epoch; DDP shards them across its ranks.

The last line of the output has the results as JSON:
    seconds: The training time after --warm-up, scaled to all steps.
    all: Seconds from the first step to the last.
    reached: For each --target-loss that the test loss fell below, the step and the seconds since the first step.
    loss: The final test loss.
"""

import argparse
import gzip
import json
import os
import random
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler, TensorDataset

FASHION = Path("/usr/share/datasets/fashion-mnist")
NUM_TEST = 2048
#: The steps between two validations.
EPOCH_STEPS = 40


class Accelerated(nn.Module):
    """Emulates an accelerator by sleeping for each sample."""

    def __init__(self, model: nn.Module, seconds: float) -> None:
        super().__init__()
        self.model, self.seconds = model, seconds

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self.seconds / 3 * len(x))
        outputs: Tensor = self.model(x)
        if outputs.requires_grad:
            outputs.register_hook(lambda _: time.sleep(2 * self.seconds / 3 * len(x)))  # type: ignore[no-untyped-call]
        return outputs


class Loaded(Dataset[tuple[Tensor, ...]]):
    """A data set that takes time for each sample."""

    def __init__(self, data: TensorDataset, seconds: float) -> None:
        self._data, self._seconds = data, seconds

    def __len__(self) -> int:
        return len(self._data)

    def __getitem__(self, index: int) -> tuple[Tensor, ...]:
        if self._seconds:
            time.sleep(self._seconds)
        sample: tuple[Tensor, ...] = self._data[index]
        return sample


class Ballast(nn.Module):
    """Adds many cheap parameters to a model. Their mean is added to the first output, so all have a gradient.

    Args:
        is_idle: Leave them unused, so that they cost no CPU time, as on an accelerator. The peers still exchange them.
    """

    def __init__(self, model: nn.Module, size: int, is_idle: bool) -> None:
        super().__init__()
        self.model, self.is_idle = model, is_idle
        self.ballast = nn.Parameter(torch.zeros(size))

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.model(x)
        if self.is_idle:
            return outputs
        return torch.cat([outputs[:, :1] + self.ballast.mean(), outputs[:, 1:]], 1)


class Recurrent(nn.Module):
    """A small recurrent network. Its steps hardly get shorter with a smaller batch."""

    def __init__(self) -> None:
        super().__init__()
        self.layer, self.output = nn.GRU(8, 64, batch_first=True), nn.Linear(64, 2)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.output(self.layer(x)[0][:, -1])
        return outputs


def clothes() -> Iterator[TensorDataset]:
    """Yield the training data and the test data of Fashion-MNIST."""
    for part in ("train", "t10k"):
        pixels = gzip.decompress((FASHION / f"{part}-images-idx3-ubyte.gz").read_bytes())[16:]
        labels = gzip.decompress((FASHION / f"{part}-labels-idx1-ubyte.gz").read_bytes())[8:]
        images = torch.frombuffer(bytearray(pixels), dtype=torch.uint8).view(-1, 1, 28, 28)
        yield TensorDataset(images / 255, torch.frombuffer(bytearray(labels), dtype=torch.uint8).long())


def numbers(size: int, *shape: int) -> Iterator[TensorDataset]:
    """Yield training data and test data: random numbers, and whether those of the first half are larger. A tenth of the labels is wrong."""
    for count in (size, NUM_TEST):
        x = torch.randn(count, *shape)
        first, second = x.flatten(1).chunk(2, 1)
        yield TensorDataset(x, ((first.sum(1) > second.sum(1)) ^ (torch.rand(count) < 0.1)).long())


def make(task: str, size: int) -> tuple[nn.Module, TensorDataset, TensorDataset]:
    """Return the model, the training data and the test data of a task. The training data have `size` samples."""
    if task == "recurrent":
        return Recurrent(), *numbers(size, 24, 8)  # type: ignore[return-value]
    perceptron = nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 2))
    return perceptron, *numbers(size, 20)  # type: ignore[return-value]


@torch.no_grad()
def test_loss(model: nn.Module, test: TensorDataset) -> float:
    x, y = test.tensors
    return cross_entropy(model(x), y).item()


@torch.no_grad()
def validate(model: nn.Module, test: TensorDataset, given: argparse.Namespace) -> None:
    """Evaluate --validation samples in batches of twice the usual size."""
    rank, machines = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    model.eval()
    for x, y in zip(*(each[: given.validation].split(2 * given.batch) for each in test.tensors), strict=True):  # type: ignore[no-untyped-call]
        cross_entropy(model(x[rank::machines]), y[rank::machines]).item()
    model.train()


def train(model: nn.Module, data: TensorDataset, test: TensorDataset, given: argparse.Namespace) -> dict[str, Any]:
    """Run the training loop, and return the results."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=given.lr)
    sample_seconds = given.sample_ms / 1000 * given.slowness[given.machine % len(given.slowness)]
    device = Accelerated(model, sample_seconds) if sample_seconds else model
    module = DistributedDataParallel(device, find_unused_parameters=given.idle) if dist.is_initialized() else device
    machines, samples = dist.get_world_size() if dist.is_initialized() else 1, Loaded(data, given.load_ms / 1000)
    sampler: DistributedSampler[Any] | None = DistributedSampler(samples) if machines > 1 else None
    loader = DataLoader(samples, given.batch // machines, shuffle=sampler is None, sampler=sampler, drop_last=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, given.steps)
    began = first_at = last_at = time.monotonic()
    steps, reached, chance = 0, dict[str, dict[str, float]](), random.Random(f"{given.seed} {given.machine}")

    def check_targets() -> None:
        if missing := [target for target in given.target_loss if target not in reached]:
            loss, now = test_loss(model, test), {"step": steps, "seconds": time.monotonic() - first_at}
            reached.update({target: now for target in missing if loss < float(target)})

    while steps < given.steps:
        if sampler is not None:
            sampler.set_epoch(steps)
        for x, y in islice(loader, given.steps - steps):
            if given.delay and isinstance(device, Accelerated):
                device.seconds = sample_seconds * (1 + chance.expovariate(1 / given.delay))
            optimizer.zero_grad()
            cross_entropy(module(x), y).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            schedule.step()
            steps, last_at = steps + 1, time.monotonic()
            first_at = last_at if steps == 1 else first_at
            check_targets()
            began = time.monotonic() if steps == given.warm_up else began
        if given.validation:
            validate(device, test, given)
    seconds = (time.monotonic() - began) * steps / (steps - given.warm_up)
    check_targets()  # with gossip, the model is now the average over all peers
    times = {"seconds": seconds, "all": last_at - first_at, "reached": reached}
    return {**times, "steps": steps, "loss": test_loss(model, test)}


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--task", choices=["numbers", "recurrent"], default="numbers")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--warm-up", type=int, default=10)
    parser.add_argument("--target-loss", nargs="+", default=[])
    parser.add_argument("--lr", type=float, default=3e-3)
    parser.add_argument("--batch", type=int, default=64)
    parser.add_argument("--sample-ms", type=float, default=0.0)
    parser.add_argument("--delay", type=float, default=0.0)
    parser.add_argument("--load-ms", type=float, default=0.0)
    parser.add_argument("--validation", type=int, default=0)
    parser.add_argument("--ballast", type=int, default=0, help="number of additional parameters")
    parser.add_argument("--idle", action="store_true", help="the additional parameters are only exchanged")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--machine", type=int, default=int(os.environ.get("RANK", 0)))
    parser.add_argument("--slowness", type=float, nargs="+", default=[1.0])
    return parser.parse_args()


def main() -> None:
    given = options()
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    torch.manual_seed(given.seed)
    model, training, test = make(given.task, given.batch * min(given.steps, EPOCH_STEPS if given.validation else 100))
    if given.ballast:
        model = Ballast(model, given.ballast, given.idle)
    results = train(model, training, test, given)
    if int(os.environ.get("RANK", 0)) == 0:
        print(json.dumps(results), flush=True)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
