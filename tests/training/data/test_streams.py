"""Tests that streams get `set_epoch` as in a plain loop, and that checks and evaluations leave their order unchanged."""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import ChainDataset, IterableDataset, get_worker_info

from grapevine.training.data.reading import batch_reader, first_samples
from grapevine.training.data.sampling import EveryNth, SampleStream, with_open_shards, with_shards
from grapevine.training.task import Task

WORKERS = {"num_workers": 2, "multiprocessing_context": "fork"}
LOADERS = [{}, pytest.param(WORKERS, marks=pytest.mark.slow)]


class Numbered(IterableDataset[int]):
    """Yields 10 * epoch + number, and looks up the epoch for each sample."""

    def __init__(self, numbers: range = range(4)) -> None:
        self.numbers, self.epoch = numbers, -1

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        return (10 * self.epoch + number for number in self.numbers)


class ByWorker(Numbered):
    def __iter__(self) -> Iterator[int]:
        info = get_worker_info()
        assert info is None or info.dataset is self
        return islice(super().__iter__(), *((2 * info.id, 2 * info.id + 2) if info else (0, 4)))


@dataclass(slots=True)
class Wrapper(IterableDataset[int]):
    whole: IterableDataset[int]
    first: int = 0
    step: int = 1

    def __iter__(self) -> Iterator[int]:
        return islice(self.whole, self.first, None, self.step)


def sharded(shard: Callable[..., IterableDataset[int]]) -> Any:
    methods = {**dict.fromkeys(Task.__abstractmethods__), "shard_stream": staticmethod(shard)}
    return with_shards(type("Sharded", (Task,), methods)(), Numbered(), EveryNth(0, 2, rotates=True))


def train(data: Any, options: dict[str, Any], share: EveryNth, start: int, stop: int) -> list[int]:
    """Return a peer's samples between two positions, with an evaluation before each."""
    ahead, order = (SampleStream(share, 0, share.first, 1) for _ in range(2))
    read, seen = batch_reader(data, options, ahead), []
    order.seek(start)
    for position in range(start, stop):
        first_samples(data, 3)
        seen += read(order.next(), position).targets.tolist()
    return seen


@pytest.mark.parametrize("options", LOADERS)
@pytest.mark.parametrize("start", [0, 5])
def test_each_epoch_has_its_number_also_after_a_resume(options: dict[str, Any], start: int) -> None:
    assert train(ByWorker(), options, EveryNth(0, 1), start, 10) == [0, 1, 2, 3, 10, 11, 12, 13, 20, 21][start:]


@pytest.mark.parametrize("options", LOADERS)
@pytest.mark.parametrize("shard", [Wrapper, lambda whole, index, count: Numbered(range(index, 4, count))])
def test_rotating_shards_get_the_epoch(options: dict[str, Any], shard: Any) -> None:
    assert train(sharded(shard), options, EveryNth(1, 2, rotates=True), 1, 6) == [3, 10, 12, 21, 23]


def test_simulated_peers_keep_their_own_epochs() -> None:
    read = batch_reader(sharded(Wrapper), {})
    assert read(np.array([0, 1, 3, 5, 2, 7]), 0).targets.tolist() == [0, 1, 3, 10, 2, 12]


@pytest.mark.parametrize(
    ("shard", "count"), [(Wrapper, 1), (lambda whole, index, count: Numbered(range(index, 16, count)), 8)]
)
def test_an_open_run_does_not_read_a_stream_once_for_each_shard(shard: Any, count: int) -> None:
    methods = {**dict.fromkeys(Task.__abstractmethods__), "shard_stream": staticmethod(shard), "name": "Sharded"}
    data = with_open_shards(type("Sharded", (Task,), methods)(), Numbered(range(16)), rotates=True)
    assert getattr(data, "count", 1) == count


class Counting(IterableDataset[int]):
    epoch = 0

    def __iter__(self) -> Iterator[int]:
        self.epoch, self.cursor = self.epoch + 1, iter(range(6))
        return self

    def __next__(self) -> int:
        return 10 * self.epoch + next(self.cursor)


class Shuffling(IterableDataset[int]):
    def __init__(self, numbers: Any, rng: Any) -> None:
        self.numbers, self.rng, self.generator = numbers, rng, torch.Generator().manual_seed(0)

    def __iter__(self) -> Iterator[int]:
        self.rng.shuffle(self.numbers)
        return (int(self.numbers[i]) for i in torch.randperm(6, generator=self.generator))


@pytest.mark.parametrize(
    "make",
    [
        Counting,
        lambda: Wrapper(ChainDataset([Counting()])),
        lambda: Shuffling([*range(6)], random.Random(0)),
        lambda: Shuffling(np.arange(6), np.random.default_rng(0)),
    ],
)
def test_evaluations_do_not_disturb_a_stream_with_state(make: Callable[[], IterableDataset[int]]) -> None:
    plain = make()
    assert train(make(), {}, EveryNth(0, 1), 0, 18) == [sample for _ in range(3) for sample in plain]
