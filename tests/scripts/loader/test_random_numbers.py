"""Tests the order of the samples and the random numbers of machines that share batches."""

import random
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    Dataset,
    random_split,
)

from grapevine.balancing.shards import WHOLE, ShardRange
from grapevine.scripts.runtime.loader.batches import Batches, take_part
from tests.scripts.loader.loops import (
    PARTS,
    SAMPLERS,
    SAMPLES,
    Loop,
    Machine,
    Shuffled,
    numbers,
    use_random_numbers,
)


class Seeds(Dataset[int]):
    """Returns the seed of the worker process for each sample."""

    def __getitem__(self, index: int) -> int:
        return torch.initial_seed()

    def __len__(self) -> int:
        return 50


@pytest.mark.slow
def test_before_the_machines_share_batches_all_random_numbers_are_those_of_one_machine_alone() -> None:
    def seed() -> None:
        torch.manual_seed(3)
        random.seed(3)
        np.random.seed(3)

    def draw() -> list[float]:
        return [float(torch.rand(())), random.random(), np.random.random()]

    loader = DataLoader(SAMPLES, 8, sampler=Shuffled(random.shuffle))
    seed()
    expected = [draw() for _ in loader]
    with Batches(7, lambda: None).active():
        seed()
        assert [draw() for _ in loader] == expected


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"num_workers": 1}, {"num_workers": 1, "persistent_workers": True}], ids=str)
def test_all_epochs_have_the_order_of_a_script_without_grapevine(options: dict[str, Any]) -> None:
    def train(step: Callable[[], object]) -> list[list[int]]:
        torch.manual_seed(3)
        loader = DataLoader(SAMPLES, 8, shuffle=True, **options)
        return [(numbers(batch), step())[0] for _ in range(3) for batch in loader]

    expected, loop = train(lambda: None), Loop(WHOLE)
    with loop.batches.active():
        assert train(loop.batches.samples_of_step) == expected
    assert loop.begun


@pytest.mark.slow
def test_scripts_without_a_seed_draw_the_same_numbers() -> None:
    def draw() -> tuple[float, float]:
        with Batches(7, lambda: None).active():
            return random.random(), np.random.random()

    assert draw() == draw()


def test_generators_without_a_seed_are_the_same_on_all_machines() -> None:
    def draw() -> list[Any]:
        with Batches(7, lambda: None).active():
            return [np.random.default_rng().permutation(50).tolist(), np.random.default_rng(3).random()]

    first, second = draw(), draw()
    assert first == second
    assert first[1] == np.random.default_rng(3).random()


def test_machines_with_other_training_samples_have_other_digests() -> None:
    """The script has divided the data into training and test samples before, and each machine in another way."""

    def digest(seed: int) -> int:
        train, _ = random_split(SAMPLES, [30, 20], torch.Generator().manual_seed(seed))
        return Machine().train(lambda: DataLoader(train, 10))[0].digest

    assert digest(1) == digest(1) != digest(2)


def test_the_state_of_random_is_not_saved_for_each_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Saving it takes longer than everything else that is done for a batch."""
    getstate = Mock(wraps=random.getstate)
    monkeypatch.setattr(random, "getstate", getstate)
    batches = Batches(7, lambda: None)
    batches._order.separate()
    with batches.active():
        for name, expected in (("shuffle", 0), ("random", 2), ("buckets", 10)):
            getstate.reset_mock()
            assert len(list(SAMPLERS[name]())) > 6
            assert getstate.call_count == expected


@pytest.mark.parametrize("kind", ["epochs", "break", "own batches"])
def test_random_numbers_differ_in_steps_and_are_the_same_between_epochs(kind: str) -> None:
    """Between two epochs, scripts shuffle their data or create the next model of a cross-validation."""

    def epoch() -> Iterator[Any]:
        if kind == "own batches":
            return map(take_part, torch.arange(50).view(5, 10))
        return islice(DataLoader(SAMPLES, 10), 4 if kind == "break" else None)

    def train(part: ShardRange) -> tuple[list[float], list[float]]:
        loop, inside, between = Loop(part), [], []
        with loop.batches.active():
            for _ in range(3):
                for batch in epoch():
                    inside.append(torch.rand(()).item())
                    (torch.rand if kind == "own batches" else use_random_numbers)(len(numbers(batch)))
                    loop.batches.samples_of_step()
                between += [nn.Linear(1, 1).weight.item(), random.random(), np.random.random()]
        return inside[2:], between

    (first_inside, first), (second_inside, second) = train(PARTS[0]), train(PARTS[2])
    assert first == second
    assert len({*first, *first_inside, *second_inside}) == len(first) + 2 * len(first_inside)


@pytest.mark.slow
def test_machines_augment_their_samples_differently() -> None:
    def seeds(part: ShardRange) -> list[int]:
        loader = DataLoader(Seeds(), 8, num_workers=1)
        return [step.samples[0] for step in Machine(part).train(lambda: loader, num_epochs=2)][-2:]

    first, second, alone = seeds(PARTS[0]), seeds(PARTS[2]), seeds(WHOLE)
    assert first == alone != second


def test_machines_with_the_same_part_have_different_random_numbers() -> None:
    def draw(machine: int) -> float:
        torch.manual_seed(0)
        batches = Batches(7, lambda: batches.use_part(ShardRange(0.75, 1.0), 0, machine))
        with batches.active():
            drawn = [(float(torch.rand(())), batches.samples_of_step()) for _ in DataLoader(SAMPLES, 10)]
        return drawn[-1][0]

    assert draw(2) == draw(2) != draw(3)


def test_a_seed_that_the_script_has_set_before_it_joins_stays() -> None:
    torch.manual_seed(5)
    alone = torch.rand(3)
    torch.manual_seed(5)
    with Batches(77, lambda: None).active(has_seed=True):
        assert torch.equal(torch.rand(3), alone)


def test_a_script_with_a_seed_draws_the_same_numbers_in_each_run() -> None:
    def train(seed_of_run: int) -> list[float]:
        batches, drawn = Batches(seed_of_run, lambda: None), []
        batches.use_part(PARTS[2], 0)
        with batches.active():
            torch.manual_seed(5)
            for _ in range(3):
                for _ in DataLoader(SAMPLES, 10):
                    drawn.append(torch.rand(()).item())
                    batches.samples_of_step()
        return drawn

    assert train(1) == train(2)
