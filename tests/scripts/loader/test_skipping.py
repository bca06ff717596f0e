"""Tests that a loop gets placeholders up to a saved position, and the batches of the undisturbed loop after it."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, pairwise
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from grapevine.scripts.runtime.loader.batches import Batches, take_part
from grapevine.scripts.runtime.loader.position import DataPosition
from tests.scripts.loader.loops import SAMPLES, numbers

Epoch = Callable[[], Iterable[Any]]


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(50).tolist())


def loader(**options: Any) -> DataLoader[Any]:
    return DataLoader(SAMPLES, 5, shuffle=True, **options)


def accumulated() -> Iterator[Any]:
    batches = iter(loader())
    return (torch.cat([*one, *two]) for one, two in zip(batches, batches, strict=True))


STREAM, OTHERS = Stream(), torch.utils.data.TensorDataset(torch.arange(100))
EPOCHS: dict[str, Epoch] = {
    "workers": lambda: loader(num_workers=1, multiprocessing_context="fork"),
    "accumulated": accumulated,
    "read ahead": lambda: (batch for batch, _ in pairwise(chain(loader(), [None]))),
    "two loaders": lambda: (torch.cat(a + b) for a, b in zip(loader(), DataLoader(OTHERS, 5, True), strict=False)),
    "stream": lambda: DataLoader(STREAM, 5),
    "own batches": lambda: (take_part(torch.randint(50, (5,))) for _ in range(10)),
}


def train(epoch: Epoch, steps: int = 0, target: DataPosition | None = None) -> list[tuple[list[int], DataPosition]]:
    """Return the samples of each step, and the position after it. The loop skips to `target`, which it reaches after `steps`."""
    batches: Batches = Batches(7, lambda: None if target is None else batches.skip_to(target, 1))
    found = []
    with batches.active():
        for _ in range(4):
            for batch in epoch():
                batches.samples_of_step()
                found.append((numbers(batch), batches.position()))
                if len(found) == steps:
                    batches.end_skip(has_arrived=True)
    return found


@pytest.mark.parametrize("name", EPOCHS)
@pytest.mark.slow
def test_a_loop_continues_with_the_batches_after_a_position(name: str) -> None:
    whole = train(EPOCHS[name])
    expected = [samples for samples, _ in whole]
    for steps in (10, 14):  # at the end of an epoch, and inside one
        found = [samples for samples, _ in train(EPOCHS[name], steps, whole[steps - 1][1])]
        assert found[steps:] == expected[steps:]
        assert all(len(samples) <= 2 for samples in found[5 : steps - 1])
        assert found[steps - 1][-5:] == expected[steps - 1][-5:]
        if name not in ("stream", "own batches"):
            assert found[steps - 2] == found[steps - 3]


def test_a_validation_on_the_training_set_has_data_after_the_training_has_ended() -> None:
    batches, model, lengths = Batches(7, lambda: None), torch.nn.Identity(), []
    with batches.active():
        for _ in range(2):
            model.train()
            lengths.append(len([batches.samples_of_step() for _ in loader()]))
            batches.end()
            model.eval()
            lengths.append(len([*loader()]))
    assert lengths == [len(loader()), len(loader()), 0, len(loader())]


class Repeated:
    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from self.sampler


class EndlessLoader(DataLoader[Any]):
    """Reads all epochs from one endless iterator, as the loaders of YOLO do. It gets a new iterator in its third epoch."""

    def __init__(self) -> None:
        super().__init__(SAMPLES, 5, shuffle=True, generator=torch.Generator().manual_seed(0))
        object.__setattr__(self, "batch_sampler", Repeated(self.batch_sampler))
        self.num_epochs = 0

    def __len__(self) -> int:
        return 10

    def __iter__(self) -> Any:
        if self.num_epochs in (0, 2):
            self.endless = self._get_iterator()
        self.num_epochs += 1
        return (next(self.endless) for _ in range(len(self)))


@pytest.mark.slow
@pytest.mark.parametrize("steps", [14, 20, 21, 33])
def test_a_loader_with_an_endless_iterator_continues_after_a_position(steps: int) -> None:
    whole = train(EndlessLoader().__iter__)
    found = [samples for samples, _ in train(EndlessLoader().__iter__, steps, whole[steps - 1][1])]
    assert found[steps - 1 :] == [samples for samples, _ in whole[steps - 1 :]]
    assert {len(samples) for samples in found[2 : steps - 1]} == {1}
