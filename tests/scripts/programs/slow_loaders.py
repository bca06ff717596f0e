"""Trains on several slow DataLoaders at once. The arguments name them, and what else the script does with their batches.

Each loaded batch appends the name of its dataset to the file in LOADS. The training ends as described in open_end.py."""

import multiprocessing
import os
import posix  # Grapevine redirects `open`
import random
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count, cycle, islice, pairwise
from typing import Any

import numpy
import torch
from open_end import steps  # type: ignore[import-not-found]
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate, get_worker_info

NUM_SAMPLES, BATCH_SIZE = 150, 4


class Augmented(Dataset[Any]):
    def __len__(self) -> int:
        return NUM_SAMPLES

    def noise(self) -> float:
        return random.gauss(0, 1) + numpy.random.randn()

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {"x": torch.randn(2048) + self.noise(), "y": random.randrange(3), "name": type(self).__name__}


class WithWorkers(Augmented):
    pass


class OwnGenerator(Augmented):
    def __init__(self) -> None:
        self.transforms = [{"generator": numpy.random.default_rng(0)}]

    def noise(self) -> float:
        return self.transforms[0]["generator"].random()


class Counting(Augmented):
    def __init__(self) -> None:
        self.seen = 0

    def noise(self) -> float:
        time.sleep(0.01)
        self.seen += 1
        return self.seen // 200


class HiddenState(Augmented):
    def __init__(self) -> None:
        self.numbers = count()

    def noise(self) -> float:
        return next(self.numbers) / 100


class Stream(IterableDataset[Any]):
    """Like the datasets of Hugging Face, it keeps a loaded state for all later iterators."""

    def __init__(self) -> None:
        self.start: dict[str, int] | None = None
        self.position = 0

    def __iter__(self) -> Iterator[dict[str, Any]]:
        worker = get_worker_info()
        for index in range(self.start["position"] if self.start else 0, 90 - (30 * worker.id if worker else 0)):
            self.position = index + 1
            yield {"x": torch.randn(2048) + index / 50, "y": index % 3, "name": type(self).__name__}

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state


class StreamWithWorkers(Stream):
    pass


def collate(samples: list[dict[str, Any]]) -> Any:
    time.sleep(0.003)
    descriptor = posix.open(os.environ["LOADS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, f"{samples[0]['name']}\n".encode())
    os.close(descriptor)
    return default_collate(samples)


def epochs(dataset: Dataset[Any], limit: int | None = None, **options: Any) -> Iterator[Any]:
    loader = DataLoader(dataset, BATCH_SIZE, isinstance(dataset, Augmented), collate_fn=collate, **options)
    return chain.from_iterable(islice(loader, limit) for _ in count())


def normalized(batches: Iterable[Any]) -> Iterator[Any]:
    return (batch | {"x": batch["x"] / 2} for batch in batches)


SOURCES: dict[str, Callable[[], Iterator[Any]]] = {
    "Augmented": lambda: epochs(Augmented()),
    "WithWorkers": lambda: (batch for batch, _ in pairwise(normalized(epochs(WithWorkers(), num_workers=2)))),
    "OwnGenerator": lambda: epochs(OwnGenerator(), 33, num_workers=2, persistent_workers=True),
    "Counting": lambda: epochs(Counting()),
    "HiddenState": lambda: epochs(HiddenState()),
    "Stream": lambda: epochs(Stream()),
    "StreamWithWorkers": lambda: epochs(StreamWithWorkers(), num_workers=2),
    "cached": lambda: cycle(normalized(islice(epochs(Augmented()), 15))),
    "validated": lambda: (batch for batch in epochs(Augmented()) if torch.linalg.inv(batch["x"][:2, :2]).dim()),
}


class Model(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        time.sleep(float(os.environ.get("PAUSE", "0")) * len(input))
        return super().forward(input[:, :16])


def main() -> None:
    multiprocessing.set_start_method("fork", force=True)
    torch.manual_seed(0)
    random.seed(0)
    numpy.random.seed(0)
    model = Model(16, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.5)
    labels, brightness = torch.zeros(100_000), 0.0  # too large for the state
    for step, *batches in zip(steps(), *(SOURCES[name]() for name in sys.argv[1:]), strict=False):
        x = torch.cat([batch["x"].mul_(0.9) for batch in batches])
        y = torch.cat([batch["y"] for batch in batches])
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        labels[step] = y.sum()
        brightness += x.mean().item() + random.random()
        print("step", step, flush=True)
        if step >= float(os.environ.get("SLOW_FROM", "inf")):  # so that a late peer can catch up
            time.sleep(0.2)
    print("result", labels.sum().item(), brightness, *model.weight.flatten().tolist())


if __name__ == "__main__":
    main()
