"""Tests that peers with whole batches read all data in each epoch, each in an order of its own."""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, count, cycle, islice
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler

from grapevine.balancing.shards import WHOLE, ShardRange
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.loader.random_order import is_shuffled
from grapevine.training.data import own_order
from tests.scripts.loader.loops import SAMPLERS, SAMPLES, Loaders, Shuffled, Stream, numbers, use_random_numbers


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
def peer(number: int, *, keeps_order: bool = False) -> Iterator[Batches]:
    batches: Batches = Batches(7, lambda: batches.use_part(WHOLE, 0, number), are_whole=True, keeps_order=keeps_order)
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


class InOrder(RandomSampler):
    def __iter__(self) -> Iterator[int]:
        return iter(range(50))


def epochs_of(number: int, make: Loaders) -> tuple[list[int], ...]:
    with peer(number, keeps_order=True) as batches:
        loader = make()
        return tuple([*chain(*train(batches, loader))] for _ in range(2))


@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(SAMPLES, 8),
        lambda: DataLoader(SAMPLES, 8, sampler=InOrder(SAMPLES)),
        lambda: DataLoader(SAMPLES, 8, sampler=DistributedSampler(SAMPLES, 1, 0, shuffle=False)),
        lambda: DataLoader(SAMPLES, batch_sampler=[[*range(start, start + 5)] for start in range(0, 50, 5)]),
        lambda: DataLoader(Repeatable(lambda: (each + int(random.random()) for each in range(50))), 8),
    ],
    ids=["unshuffled", "subclass", "distributed", "list", "stream with noise"],
)
def test_a_script_can_take_labels_by_position_unless_it_has_asked_for_a_random_order(make: Loaders) -> None:
    assert epochs_of(1, make) == epochs_of(2, make) == ([*range(50)], [*range(50)])


@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(SAMPLES, 8, shuffle=True),
        lambda: DataLoader(SAMPLES, 8, shuffle=True, generator=torch.Generator().manual_seed(0)),
        lambda: DataLoader(SAMPLES, 8, sampler=DistributedSampler(SAMPLES, 1, 0)),
        lambda: DataLoader(SAMPLES, 8, sampler=Shuffled(random.shuffle)),
        lambda: DataLoader(Repeatable(lambda: torch.randperm(50).tolist()), 8),
    ],
    ids=["shuffled", "generator", "distributed", "own sampler", "stream"],
)
def test_a_random_order_differs_between_the_peers(make: Loaders) -> None:
    runs = [epochs_of(number, make) for number in range(3)]
    assert all(sorted(epoch) == [*range(50)] for run in runs for epoch in run)
    assert len({repr(run[1]) for run in runs}) == 3


def test_a_script_can_read_the_order_of_its_own_sampler() -> None:
    with peer(1, keeps_order=True) as batches:
        loader = DataLoader(SAMPLES, 8, sampler=(sampler := Shuffled(random.shuffle)))
        for _ in range(2):
            assert [*chain(*train(batches, loader))] == sampler.indices


@pytest.mark.scripts
def test_the_orders_that_hugging_face_shuffles_are_known() -> None:
    accelerate, datasets = pytest.importorskip("accelerate.data_loader"), pytest.importorskip("datasets")
    stream = datasets.Dataset.from_dict({"x": [1, 2]}).to_iterable_dataset()
    assert not is_shuffled(DataLoader(stream.map(dict)))
    assert is_shuffled(DataLoader(stream.shuffle(seed=0).map(dict).with_format("torch")))
    shuffled = DataLoader(SAMPLES, 8, shuffle=True)
    assert is_shuffled(accelerate.prepare_data_loader(shuffled, use_seedable_sampler=True).base_dataloader)


@pytest.mark.parametrize(
    "draw",
    [
        lambda: torch.randperm(99).tolist(),
        lambda: np.random.permutation(99).tolist(),
        lambda: random.sample(range(99), 9),
        lambda: random.choices(range(99), map(float, range(99)), k=9),  # type: ignore[arg-type]
    ],
    ids=["torch", "numpy", "random", "weights from an iterator"],
)
def test_a_loop_without_a_loader_gets_own_batches_and_common_splits(draw: Callable[[], list[int]]) -> None:
    drawn, splits = set(), set()
    for number in range(3):
        with peer(number, keeps_order=True) as batches:
            for step in range(20):
                if step % 10 == 0:
                    split = draw()
                batch = draw()
                use_random_numbers(batch[0])
                batches.samples_of_step()
                if batches.picks_own_batches:
                    batches.use_part(WHOLE, 0, number)
            assert not batches.may_repeat
            drawn.add(repr(batch))
            splits.add(repr((split, draw())))
    assert (len(drawn), len(splits)) == (3, 1)


def test_a_seed_still_repeats_the_draws_of_a_step() -> None:
    with peer(1, keeps_order=True) as batches:
        for step in range(9):
            torch.manual_seed(step)
            for_image = torch.rand(3)
            torch.manual_seed(step)
            assert torch.rand(3).equal(for_image)
            torch.manual_seed(0)
            assert torch.rand(3).equal(torch.rand(3, generator=torch.Generator().manual_seed(0)))
            batches.samples_of_step()
            batches.use_part(WHOLE, 0, 1)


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
