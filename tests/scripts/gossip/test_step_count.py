"""Tests that sites of all sizes count the same steps."""

import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import torch
from torch.optim import Optimizer
from torch.optim import lr_scheduler as schedules
from torch.utils.data import DataLoader, TensorDataset

from grapevine.members.site_lengths import SitePlan
from grapevine.scripts.gossip.hooks.step_count import StepCount
from grapevine.scripts.gossip.hooks.training_length import planned_steps
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.sites.channel.gossip import SumKey


def make_step(count: StepCount, plan: SitePlan, num_optimizers: int = 1) -> list[SumKey]:
    """Count a step of the script and those that it then follows. Return their keys."""
    keys: list[SumKey] = []
    if count.in_loop == 1:
        count.plan = plan
    while not keys or count.must_follow:
        count.is_following = bool(keys)
        for parameter in range(num_optimizers):
            count.add_gradient([parameter])
            keys.append(count.key)
            count.add_step([parameter])
    return keys


@pytest.mark.parametrize("seed", range(20))
def test_each_epoch_ends_with_the_same_sum_at_all_sites(seed: int) -> None:
    chance = random.Random(seed)
    length, num_optimizers = chance.randint(2, 20), chance.randint(1, 3)
    longest, count, keys = chance.randint(length, 200), StepCount(), []
    for epoch in (1, 2, 3):
        for _ in range(length):
            keys += make_step(count, SitePlan(stride=longest / length), num_optimizers)
        assert keys == [(step + 1, index) for step in range(epoch * longest) for index in range(num_optimizers)]


@pytest.mark.parametrize("length", [5, 12, 50])
def test_a_checkpoint_of_format_2_has_counted_the_steps_of_the_smallest_site(length: int) -> None:
    count, plan = StepCount(), SitePlan(stride=50 / length, max_stride=10, former_steps=10)
    for expected in (5, 10, 60, 110):
        for _ in range(length):
            make_step(count, plan)
        assert count.steps == expected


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
            assert (batches.epoch, batches.is_looped) == (5, True)
        next(stream := endless(loader))
        next(stream)
        batches.samples_of_step()
        assert (batches.epoch, batches.is_looped) == (5, False)
