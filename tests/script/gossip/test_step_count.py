"""Tests that sites of all sizes count the same steps."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import torch
from torch.optim import Optimizer
from torch.optim import lr_scheduler as schedules
from torch.utils.data import DataLoader, TensorDataset

from grapevine.channel.gossip import Lengths
from grapevine.script.gossip.step_count import StepCount
from grapevine.script.gossip.training_length import planned_steps
from grapevine.script.loader.batches import Batches


@pytest.mark.parametrize("seed", range(20))
def test_each_epoch_ends_with_the_same_sum_at_all_sites(seed: int) -> None:
    chance = random.Random(seed)
    shortest, num_optimizers = chance.randint(2, 20), chance.randint(1, 3)
    length, count, keys = chance.randint(shortest, 200), StepCount(), []
    count.accumulation = Lengths(0, length).over(Lengths(0, shortest))
    for epoch in (1, 2, 3):
        for parameter in [*range(num_optimizers)] * length:
            count.add_gradient([parameter])
            keys += [count.key] * count.applies
            count.add_step([parameter])
        assert count.applies
        assert keys == [(step + 1, index) for step in range(epoch * shortest) for index in range(num_optimizers)]


def warm_up_and_decay(optimizer: Optimizer) -> schedules.LRScheduler:
    parts = [schedules.LinearLR(optimizer, total_iters=10), schedules.CosineAnnealingLR(optimizer, 60)]
    return schedules.SequentialLR(optimizer, parts, [10])


@pytest.mark.parametrize(
    ("make", "length"),
    [
        (partial(schedules.OneCycleLR, max_lr=1, total_steps=70), 70),
        (partial(schedules.LambdaLR, lr_lambda=partial(lambda step, num_training_steps: 1, num_training_steps=70)), 70),
        (warm_up_and_decay, 70),
        (partial(schedules.LinearLR, total_iters=10), 0),
    ],
)
def test_a_schedule_has_the_length_only_if_it_counts_steps(
    make: Callable[[Optimizer], schedules.LRScheduler], length: int
) -> None:
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1)
    schedule = make(optimizer)
    optimizer.step()
    assert planned_steps([optimizer]) == 0
    schedule.step()
    assert planned_steps([optimizer]) == length


def test_only_a_for_statement_makes_an_epoch() -> None:
    def endless(loader: DataLoader[Any]) -> Iterator[Any]:
        while True:
            yield from loader

    loader, batches = DataLoader(TensorDataset(torch.zeros(10)), 2), Batches(0, lambda: None)
    with batches.active(has_seed=True):
        for _ in enumerate(each for each in loader):
            batches.samples_of_step()
            assert batches.epoch == 5
        next(stream := endless(loader))
        next(stream)
        batches.samples_of_step()
        assert batches.epoch == 0
