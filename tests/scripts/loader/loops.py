"""Training loops that share the batches of a loader.

The machines run one after the other in this process. Between two batches, each of them uses another amount of random numbers."""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    Sampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from grapevine.balancing.shards import WHOLE, ShardRange
from grapevine.scripts.runtime.loader.batches import Batches

Loaders = Callable[[], DataLoader[Any]]

SAMPLES = TensorDataset(torch.arange(50))
PARTS = (ShardRange(0.0, 0.37), ShardRange(0.37, 0.4), ShardRange(0.4, 1.0))


@dataclass
class Step:
    """A step of a machine. num_used: how many batches of the epoch the steps have used."""

    epoch: int
    weight: float
    samples: list[int]
    digest: int
    num_used: int


@dataclass
class Machine:
    """Trains with the batches of a loader, in the way of a plain PyTorch script.

    part: the machine's part of each batch. batches_per_step: how many batches are accumulated."""

    part: ShardRange = WHOLE
    batches_per_step: int = 1
    steps: list[Step] = field(default_factory=list)

    def begin(self) -> None:
        self.batches.use_part(self.part, 0)

    def train(self, make: Loaders, num_epochs: int = 3) -> list[Step]:
        self.batches = Batches(7, self.begin)
        with self.batches.active():
            loader = make()
            for epoch in range(num_epochs):
                self.train_epoch(loader, epoch)
        return self.steps

    def train_epoch(self, loader: Any, epoch: int = 0) -> None:
        samples: list[int] = []
        for number, batch in enumerate(loader, 1):
            samples += numbers(batch)
            use_random_numbers(len(samples))
            if number % self.batches_per_step == 0:
                self.step(epoch, samples)
                samples = []

    def step(self, epoch: int, samples: list[int]) -> None:
        weight, digest = self.batches.samples_of_step(), self.batches.digest
        num_used = self.batches._steps.latest[0].num_used
        self.steps.append(Step(epoch, weight, samples if weight else [], digest, num_used))


def numbers(batch: Any) -> list[int]:
    """Return the numbers of the samples in a batch."""
    found: list[int] = torch.as_tensor(batch[0] if isinstance(batch, list) else batch).flatten().tolist()
    return found


def use_random_numbers(count: int) -> None:
    torch.rand(count)
    np.random.random(count)
    for _ in range(count):
        random.random()


def check_shared(make: Loaders, num_whole: int = 2, **options: Any) -> list[Step]:
    """Check that the machines together use the same samples in each step as one machine alone. Return the steps of this machine.

    num_whole: in so many steps at the beginning, each machine uses the whole batch."""
    alone = Machine(**options).train(make)
    machines = [Machine(part, **options).train(make) for part in PARTS]
    for number, (whole, *parts) in enumerate(zip(alone, *machines, strict=True)):
        assert {part.digest for part in parts} == {whole.digest}
        if number < num_whole:
            assert all(part.samples == whole.samples for part in parts)
        else:
            assert sorted(chain.from_iterable(part.samples for part in parts)) == sorted(whole.samples)
            assert [part.weight for part in parts] == [len(part.samples) for part in parts]
            assert len(parts[0].samples) < len(whole.samples)
    return alone


class Stream(IterableDataset[int]):
    """Yields shuffled numbers. With worker processes, each yields a share of them."""

    def __init__(self, length: int = 50) -> None:
        self.length = length

    def __iter__(self) -> Iterator[int]:
        worker = torch.utils.data.get_worker_info()
        samples = list(range(worker.id if worker else 0, self.length, worker.num_workers if worker else 1))
        random.shuffle(samples)
        for sample in samples:
            yield sample + 100 * int(torch.randint(5, ()))


class Loop:
    """A training loop for tests that need more than one loader. begun: how often the cluster was joined."""

    def __init__(self, part: ShardRange = PARTS[0]) -> None:
        self.batches = Batches(7, self.begin)
        self.model = nn.Linear(1, 1)
        self.part = part
        self.begun = 0

    def begin(self) -> None:
        self.begun += 1
        self.batches.use_part(self.part, 0)

    def train(self, loader: Any, num_steps: int | None = None) -> list[float]:
        """Make a step for each batch. Return the weights of the gradients."""
        return [self.batches.samples_of_step() for _ in islice(loader, num_steps)]


def sizes(loader: Any, count: int | None = None) -> list[int]:
    return [len(numbers(batch)) for batch in islice(loader, count)]


class Shuffled(Sampler[int]):
    """Shuffles its own list in each epoch, with the random numbers of a certain package."""

    def __init__(self, shuffle: Callable[[list[int]], object]) -> None:
        self.indices = list(range(50))
        self.shuffle = shuffle

    def __iter__(self) -> Iterator[int]:
        self.shuffle(self.indices)
        return iter(self.indices)

    def __len__(self) -> int:
        return len(self.indices)


class Buckets(Sampler[list[int]]):
    """Draws batches of different sizes while the loop runs."""

    def __iter__(self) -> Iterator[list[int]]:
        for _ in range(8):
            yield [random.randrange(50) for _ in range(random.randint(2, 9))]

    def __len__(self) -> int:
        return 8


class OwnLoader(DataLoader[Any]):
    """Creates its iterator itself, like StatefulDataLoader of torchdata."""

    def __iter__(self) -> Any:
        return self._get_iterator()


SAMPLERS: dict[str, Loaders] = {
    "in order": lambda: DataLoader(SAMPLES, 8),
    "shuffle": lambda: DataLoader(SAMPLES, 8, shuffle=True),
    "drop_last": lambda: DataLoader(SAMPLES, 8, shuffle=True, drop_last=True),
    "own generator": lambda: DataLoader(SAMPLES, 8, shuffle=True, generator=torch.Generator().manual_seed(3)),
    "replacement": lambda: DataLoader(SAMPLES, 8, sampler=RandomSampler(SAMPLES, replacement=True, num_samples=70)),
    "weights": lambda: DataLoader(SAMPLES, 8, sampler=WeightedRandomSampler(list(range(50)), 60)),
    "subset": lambda: DataLoader(SAMPLES, 8, sampler=SubsetRandomSampler(range(3, 50))),
    "random": lambda: DataLoader(SAMPLES, 8, sampler=Shuffled(random.shuffle)),
    "numpy": lambda: DataLoader(SAMPLES, 8, sampler=Shuffled(np.random.shuffle)),
    "own numpy generator": lambda: DataLoader(SAMPLES, 8, sampler=Shuffled(np.random.default_rng(5).shuffle)),
    "own loader": lambda: OwnLoader(SAMPLES, 8, shuffle=True),
    "buckets": lambda: DataLoader(SAMPLES, batch_sampler=Buckets()),
}
