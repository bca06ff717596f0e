"""Tests that peers with whole batches read all data in each epoch, each in an order of its own."""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, count, cycle, islice
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from grapevine.balancing.shards import WHOLE, ShardRange
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.training.data import own_order
from tests.scripts.loader.loops import SAMPLERS, SAMPLES, Loaders, Stream, numbers


class Repeatable(IterableDataset[int]):
    def __init__(self, make: Callable[[], Iterable[int]]) -> None:
        self.make = make

    def __iter__(self) -> Iterator[int]:
        return iter(self.make())


LOADERS: dict[str, Loaders] = SAMPLERS | {
    "ready batches": lambda: DataLoader(torch.arange(48).view(6, 8), None),  # type: ignore[arg-type]
    "stream": lambda: DataLoader(Repeatable(lambda: range(50)), 8),
    "random stream": lambda: DataLoader(Stream(), 8),
    "stream of batches": lambda: DataLoader(Repeatable(lambda: range(9)), None),
    "stream with workers": lambda: DataLoader(Stream(100), 8, num_workers=2, multiprocessing_context="fork"),
}


@contextmanager
def peer(number: int) -> Iterator[Batches]:
    batches: Batches = Batches(7, lambda: batches.use_part(WHOLE, 0, number), are_whole=True)
    with batches.active():
        yield batches


def train(batches: Batches, loader: Iterable[Any], read: Callable[[Any], Any] = numbers) -> list[Any]:
    return [(read(each), batches.samples_of_step())[0] for each in loader]


@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
@pytest.mark.parametrize("name", [each for each in LOADERS if each != "buckets"])
def test_each_epoch_has_all_batches_in_the_order_of_its_peer(name: str) -> None:
    runs = []
    for number in range(3):
        with peer(number) as batches:
            loader = LOADERS[name]()
            runs.append([train(batches, loader) for _ in range(2)])
    for epochs in zip(*runs, strict=True):
        assert sorted(epochs[0]) == sorted(epochs[1]) == sorted(epochs[2])
        assert [*map(len, epochs[0])] == [*map(len, epochs[1])] or "workers" in name
        assert epochs[0] != epochs[1]
    assert len({repr(each[1]) for each in runs}) == 3


def test_evaluations_keep_their_order_also_on_the_training_data() -> None:
    model, loader = torch.nn.Linear(1, 1), DataLoader(SAMPLES, 8)
    with peer(1) as batches:
        for _ in range(2):
            assert [*chain(*train(batches, loader))] != [*range(50)]
            with torch.no_grad():
                assert [*chain(*map(numbers, loader))] == [*range(50)]
            model.eval()
            assert [*chain(*map(numbers, DataLoader(Repeatable(lambda: range(50)), 8)))] == [*range(50)]
            model.train()


@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
def test_zipped_loaders_stay_aligned_although_one_reads_ahead() -> None:
    ahead = DataLoader(SAMPLES, 4, num_workers=1, multiprocessing_context="fork")
    other = DataLoader([*range(50)], 4)  # type: ignore[arg-type,var-annotated]
    with peer(1) as batches:
        for _ in range(2):
            pairs = train(batches, zip(other, ahead, strict=True), lambda pair: [*map(numbers, pair)])
            assert all(first == second for first, second in pairs)
            assert pairs != sorted(pairs)


def test_an_endless_sampler_is_rotated_piece_by_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_order, "MAX_ROTATED", 3)
    with peer(1) as batches:
        found = train(batches, islice(DataLoader(SAMPLES, 1, sampler=count()), 10))
    assert [*chain(*found)] == [0, 1, 4, 5, 2, 3, 8, 9, 6, 7]


def test_peers_read_other_parts_of_an_endless_stream() -> None:
    for number, expected in enumerate([[2, 3, 4], [3, 5, 7], [2, 6, 10], [3, 7, 11]]):
        with peer(number) as batches:
            assert [*chain(*train(batches, islice(DataLoader(Repeatable(count), 1), 5)))] == [0, 1, *expected]


def test_a_stream_that_can_be_read_only_once_never_gives_a_short_epoch() -> None:
    stream, hidden = Repeatable(lambda: stream.rest), iter(range(20))  # type: ignore[attr-defined]
    stream.rest = iter(range(20))  # type: ignore[attr-defined]
    with peer(1) as batches:
        assert [*chain(*train(batches, DataLoader(stream, 2)))] == [*range(20)]
        with pytest.raises(RuntimeError, match="only once"):
            train(batches, DataLoader(Repeatable(lambda: hidden), 2))


@pytest.mark.parametrize("has_read_ahead", [False, True])
def test_equal_seeds_give_a_loop_without_a_loader_other_batches(has_read_ahead: bool) -> None:
    drawn = []
    for number in range(3):
        with peer(number) as batches:
            if has_read_ahead:
                [*DataLoader(SAMPLES, 8)]
            train(batches, range(6), int)
            assert batches.picks_own_batches
            batches.use_part(WHOLE, 0, number)
            drawn += [torch.rand(()).item(), random.random(), np.random.random()]
    assert len({*drawn}) == 9


@pytest.mark.parametrize(("are_whole", "size"), [(True, 8), (False, 4)])
def test_a_cycled_loader_keeps_no_placeholder(are_whole: bool, size: int) -> None:
    def skip() -> None:
        batches.use_part(ShardRange(0.5, 1.0), 0, 1)
        batches.skip()

    with (batches := Batches(7, skip, are_whole=are_whole)).active():
        found = train(batches, islice(cycle(DataLoader(SAMPLES, 8, drop_last=True)), 12))
    assert [*map(len, found)] == [8, 8, *[size] * 4] * 2
