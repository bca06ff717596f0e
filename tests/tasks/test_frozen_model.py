"""Tests that a peer does not copy a mostly frozen model."""

import gc
from typing import ClassVar
from weakref import WeakSet

import torch
from torch import nn

from grapevine.options.config import validated
from grapevine.tasks.parts import assemble, warm_up
from tests.training.data.test_reading import Pairs


class Frozen(Pairs):
    alive: ClassVar[WeakSet[nn.Module]] = WeakSet()
    counts: ClassVar[list[int]] = []

    def model(self) -> nn.Module:
        gc.collect()
        self.alive.add(model := nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.Linear(8, 1)))
        self.counts.append(len(self.alive))
        return model


def test_a_peer_starts_with_one_copy_of_the_frozen_weights() -> None:
    config = validated({"task": f"{__name__}:Frozen", "algorithm": "dpsgd", "trainer": "thread"})
    parts = assemble(config, 0, lambda event: None)
    warm_up(config, parts)
    assert max(Frozen.counts) == 1
    (model,) = Frozen.alive
    initial = torch.cat([each.flatten() for each in model.parameters() if each.requires_grad])
    parts.gradient_worker.load(torch.zeros(9))
    assert torch.equal(parts.algorithm.state.params, initial), "the worker must have its own vector"
