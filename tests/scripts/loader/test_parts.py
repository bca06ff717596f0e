"""Tests parts of batches that are empty or change, also those of a late machine and at the end of the training."""

import copy
import gc
from collections.abc import Callable
from itertools import count
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    TensorDataset,
)

from grapevine.balancing.shards import ShardRange
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from tests.scripts.loader.loops import SAMPLES, Loop, numbers, sizes
from tests.scripts.loader.two_processes import LocalAdder


def test_a_step_without_a_new_batch_keeps_its_weight() -> None:
    loop = Loop()
    with loop.batches.active():
        for _ in range(2):
            weights = [(*loop.train([0]), *loop.train([0])) for _ in DataLoader(SAMPLES, 10)]
    assert weights == [(4, 4)] * 5


def test_an_empty_part_has_weight_0_and_one_sample() -> None:
    loop = Loop(ShardRange(0.5, 0.501))
    with loop.batches.active():
        for _ in range(2):
            found = [(len(numbers(batch)), loop.batches.samples_of_step()) for batch in DataLoader(SAMPLES, 10)]
    assert found == [(1, 0.0)] * 5


@pytest.mark.parametrize(("size", "are_whole", "expected"), [(12, False, 12), (12, True, 0), (1, False, 0)])
def test_the_lead_learns_the_size_of_the_batches_that_are_divided(size: int, are_whole: bool, expected: int) -> None:
    """The last batch is shorter."""
    loop = Loop()
    loop.batches = Batches(7, loop.begin, are_whole=are_whole)
    with loop.batches.active():
        loop.train(DataLoader(SAMPLES, size))
    assert loop.batches.batch_size == expected


def weights_of_three_batches(after: int, change: Callable[[Batches], object]) -> list[float]:
    """Return the weights of steps that accumulate three batches. change: called once, after this number of batches."""
    loop = Loop()
    weights = []
    with loop.batches.active():
        for number, _ in enumerate(DataLoader(TensorDataset(torch.arange(180)), 10), 1):
            if number % 3 == 0:
                weights.append(loop.batches.samples_of_step())
            if number == after:
                change(loop.batches)
    return weights


def test_parts_change_between_two_steps() -> None:
    weights = weights_of_three_batches(9, lambda batches: batches.use_part(ShardRange(0.0, 0.7), 1))
    assert weights == [30, 30, 12, 12, 21, 21]


def test_the_last_step_of_an_epoch_can_have_fewer_batches() -> None:
    loop = Loop()
    loader = DataLoader(TensorDataset(torch.arange(60)), 10)
    with loop.batches.active():
        for _ in range(4):
            weights = [loop.batches.samples_of_step() for number, _ in enumerate(loader, 1) if number in (4, 6)]
            assert loop.batches._steps.latest[0].num_used == 6
    assert weights == [16, 8]


def test_a_part_can_begin_later() -> None:
    loop = Loop()
    with loop.batches.active():
        loader = DataLoader(TensorDataset(torch.arange(120)), 10)
        iterator = iter(loader)
        loop.train(iterator, 4)
        loop.batches.use_part(ShardRange(0.0, 0.7), 2)
        assert loop.train(iterator, 4) == [4, 4, 7, 7]
        loop.batches.use_part(ShardRange(0.0, 0.2), 0)
        assert loop.train(iterator) == [2] * 4


def test_a_late_machine_leaves_out_its_parts() -> None:
    loop = Loop()
    with loop.batches.active():
        iterator = iter(DataLoader(TensorDataset(torch.arange(120)), 10))
        loop.train(iterator, 3)
        loop.batches.catch_up(2)
        assert loop.train(iterator, 4) == [0, 0, 4, 4]


def test_a_late_machine_leaves_out_all_accumulated_batches_of_a_step() -> None:
    weights = weights_of_three_batches(10, lambda batches: batches.catch_up(1))
    assert weights == [30, 30, 12, 12, 0, 12]


def test_a_late_machine_without_a_loader_counts_as_0() -> None:
    loop = Loop()
    loop.batches.catch_up(2)
    assert loop.train(range(4)) == [0, 0, 1, 1]


@pytest.mark.parametrize("options", [{}, {"num_workers": 1}], ids=str)
def test_the_end_of_the_training_ends_all_its_loops(options: dict[str, Any]) -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10, **options)
    with loop.batches.active():
        iterator = iter(loader)
        loop.train(iterator, 3)
        loop.batches.end()
        assert loop.train(iterator) == loop.train(loader) == []
        assert sizes(DataLoader(TensorDataset(torch.arange(30)), 10)) == [10] * 3
        with pytest.raises(SystemExit):
            any(loop.train(loader) for _ in count())  # a loop that waits for a number of steps


def test_an_epoch_without_data_explains_no_error_of_a_file() -> None:
    batches = Batches(0, lambda: None)
    batches.num_empty_passes = 1
    assert batches.explains(RuntimeError("stack expects a non-empty TensorList"))
    assert not batches.explains(OSError("Directory not empty"))


def test_the_end_of_the_training_explains_the_error_of_a_loader_that_is_a_generator() -> None:
    loop = Loop()
    with loop.batches.active():
        iterator = iter(DataLoader(SAMPLES, 10))
        epoch = (next(iterator) for _ in range(5))
        loop.train(epoch, 3)
        loop.batches.end()
        with pytest.raises(RuntimeError) as raised:
            loop.train(epoch)
    assert loop.batches.explains(raised.value)


def test_machines_that_count_other_batches_change_their_parts_at_the_same_step() -> None:
    def train(num_before: int) -> list[float]:
        loop = Loop()
        with loop.batches.active():
            iterator = iter(DataLoader(TensorDataset(torch.arange(200)), 10, num_workers=1))
            loop.train(iterator, num_before)
            assert loop.batches.num_ahead == 2
            loop.batches.use_part(ShardRange(0.0, 0.7), 3)
            return loop.train(iterator, 5)

    assert train(5) == train(11) == [4, 4, 4, 7, 7]


@pytest.mark.parametrize(("norm", "size"), [(nn.BatchNorm1d, 2), (nn.LazyBatchNorm1d, 2), (nn.InstanceNorm1d, 1)])
def test_only_batch_norm_needs_two_samples_and_a_sum_counts_the_copy_once(
    norm: Callable[[int], Any], size: int
) -> None:
    batches = Loop(ShardRange(0.0, 0.5)).batches
    gradients = Gradients(
        LocalAdder(),
        batches.samples_of_step,
        num_whole=lambda: batches.num_whole,
        num_copies=lambda: batches.num_copies,
    )
    with batches.active(), gradients.active():
        _layer = norm(1)
        optimizer = torch.optim.SGD([weight := torch.ones(1, requires_grad=True)])
        for x in DataLoader(TensorDataset(torch.ones(10)), 2):
            optimizer.zero_grad()
            torch.autograd.backward((weight * x[0]).exp().sum())
            expected = 2 * weight.detach().exp()
            optimizer.step()
            torch.testing.assert_close(weight.grad, expected)
    assert len(x[0]) == size


@pytest.mark.parametrize(("head", "size"), [("none", 1), ("pooled", 2), ("flat", 2)])
def test_a_single_image_is_repeated_only_for_a_layer_that_may_need_that(head: str, size: int) -> None:
    batches = Loop(ShardRange(0.0, 0.5)).batches
    with batches.active():
        model = nn.Sequential(nn.BatchNorm2d(3))
        if head == "pooled":
            model.extend([nn.AdaptiveAvgPool2d(1), nn.BatchNorm2d(3)])
        elif head != "none":
            model.extend([nn.Flatten(), nn.BatchNorm1d(48)])
        for (images,) in DataLoader(TensorDataset(torch.randn(10, 3, 4, 4)), 2):
            model(images)
            batches.samples_of_step()
    assert len(images) == size


@pytest.mark.parametrize(
    ("fate", "size"), [("replaced", 1), ("used", 1), ("copied", 2), ("exported", 2), ("frozen", 2)]
)
def test_a_discarded_batch_norm_needs_no_second_image(fate: str, size: int, request: pytest.FixtureRequest) -> None:
    gc.freeze()  # as in a script's process. It hides the layers of other tests
    request.addfinalizer(gc.unfreeze)
    batches = Loop(ShardRange(0.0, 0.5)).batches
    with batches.active():
        for _ in range(2):  # the second model is built after the observed steps
            model = nn.Sequential(nn.BatchNorm2d(3))
            vars(model[0])["cycle"] = [model[0]]
            kept: list[object] = []
            if fate == "used":
                model(torch.randn(2, 3, 1, 1))
            elif fate == "copied":
                kept.append(copy.deepcopy(model))
            elif fate == "exported":
                kept.append(torch.export.export(model.eval(), (torch.randn(2, 3, 1, 1),)).module())
            elif fate == "frozen":
                kept.append(model[0])
                gc.freeze()
            model.train()[0] = nn.GroupNorm(1, 3)
            for (images,) in DataLoader(TensorDataset(torch.randn(10, 3, 4, 4)), 2):
                model(images)
                batches.samples_of_step()
            assert len(images) == size
