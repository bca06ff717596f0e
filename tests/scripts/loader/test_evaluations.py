"""Tests that only the batches of the training are divided, and not those of evaluations or of other threads."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    TensorDataset,
)

from tests.scripts.loader.loops import PARTS, SAMPLES, Loop, sizes

EVALUATIONS: dict[str, Callable[[Loop, Any], Any]] = {
    "no_grad": lambda loop, loader: torch.no_grad()(lambda: sizes(loader))(),
    "gradients": lambda loop, loader: sizes(loader),
    "part of the data": lambda loop, loader: sizes(loader, 2),
}


@pytest.mark.parametrize("name", EVALUATIONS)
@pytest.mark.parametrize("batch_size", [8, 50])
def test_evaluations_use_whole_batches(name: str, batch_size: int) -> None:
    loop = Loop()
    tested = TensorDataset(torch.arange(30))
    train, test = DataLoader(SAMPLES, batch_size, shuffle=True), DataLoader(tested, 10)
    with loop.batches.active():
        for epoch in range(4):
            assert set(EVALUATIONS[name](loop, test)) == {10}
            weights = loop.train(train)
            assert len(weights) == len(train)
            assert max(weights) == batch_size or epoch > 1 or weights[-1] < batch_size
    assert max(weights) == len(range(batch_size)[PARTS[0].of(batch_size)])
    assert loop.begun == 1


def test_an_evaluation_of_the_training_data_uses_whole_batches() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        for _ in range(3):
            loop.model.train()
            weights = loop.train(loader)
            loop.model.eval()
            assert sizes(loader) == [10] * 5
    assert weights == [4.0] * 5


def test_an_evaluation_of_the_training_data_needs_neither_no_grad_nor_eval() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        for _ in range(3):
            weights = loop.train(loader)
            assert sizes(loader) == [10] * 5
    assert weights == [4.0] * 5


def test_only_the_first_part_can_explain_an_error() -> None:
    loop = Loop()
    with loop.batches.active():
        found = [(loop.batches.is_first_part, loop.batches.samples_of_step()) for _ in DataLoader(SAMPLES, 10)]
    assert found == [(False, 10), (False, 10), (True, 4), (False, 4), (False, 4)]


def test_frozen_layers_in_evaluation_mode_are_no_evaluation() -> None:
    loop = Loop()
    frozen = nn.Linear(1, 1)
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        for _ in range(3):
            loop.model.train()
            frozen.eval()
            weights = loop.train(loader)
            loop.model.eval()
            assert sizes(loader) == [10] * 5
    assert weights == [4.0] * 5


def test_an_epoch_can_begin_in_evaluation_mode() -> None:
    """The Trainer of Hugging Face switches to the training mode after it has received a batch."""
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        for _ in range(3):
            weights = []
            for _ in loader:
                loop.model.train()
                weights.append(loop.batches.samples_of_step())
            loop.model.eval()
    assert weights == [4.0] * 5


def test_another_thread_can_evaluate_the_training_data_during_a_step() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    found: list[int] = []

    def evaluate() -> None:
        nn.Linear(1, 1).eval()
        found.extend(sizes(loader))

    with loop.batches.active():
        for epoch in range(2):
            for number, _ in enumerate(loader):
                if epoch and number in (0, 2):
                    thread = threading.Thread(target=evaluate)
                    thread.start()
                    thread.join()
                assert loop.batches.samples_of_step() == (4 if epoch or number > 1 else 10)
    assert found == [10] * 10
    assert loop.batches._num_passes == 2


def test_a_script_can_train_in_a_thread() -> None:
    loop = Loop()
    with loop.batches.active(), ThreadPoolExecutor(1) as thread:
        nn.Linear(1, 1).eval()
        assert thread.submit(loop.train, DataLoader(SAMPLES, 10)).result() == [10, 10, 4, 4, 4]


def test_batches_that_another_thread_reads_in_advance_are_not_divided() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)

    def read_next(batches: Iterator[Any]) -> Iterator[Any]:
        with ThreadPoolExecutor(1) as thread:
            while (batch := thread.submit(next, batches, None).result()) is not None:
                yield batch

    with loop.batches.active():
        assert loop.train(read_next(iter(loader))) == [10] * 5
    assert "in its own thread" in str(loop.batches.problem)
