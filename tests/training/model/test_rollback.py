"""Tests that `Rollback` undoes the changes of a task's code, and that `is_held` finds its references to a module."""

import copy
import random
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from grapevine.training.model.references import is_held
from grapevine.training.model.rollback import SMALL, Rollback, storage_of


def test_attributes_and_containers_are_restored_after_an_error() -> None:
    state = SimpleNamespace(count=0, gone=1, nested=({"losses": [1.0]},), seen={1}, recent=deque([1], maxlen=1))
    before = copy.deepcopy(state)
    with suppress(KeyError), Rollback([state]) as rollback:
        state.count, state.new = 1, 2
        del state.gone
        state.nested[0]["losses"].append(2.0)
        state.seen.add(2)
        state.recent.append(2)
        raise KeyError
    assert state == before
    assert rollback.has_changed


def test_a_module_gets_back_its_values_and_its_memory() -> None:
    layer = nn.BatchNorm1d(2)
    before, address = copy.deepcopy(layer.state_dict()), layer.weight.data_ptr()
    with Rollback([layer]):
        layer(torch.eye(2))
        layer.weight.data, layer.running_var = torch.zeros(3), torch.zeros(2)
        layer.eval().requires_grad_(False)
    torch.testing.assert_close(layer.state_dict(), before)
    assert (layer.weight.data_ptr(), layer.training, layer.bias.requires_grad) == (address, True, True)


def test_generators_and_arrays_are_restored() -> None:
    python, numpy, own, array = random.Random(0), np.random.default_rng(0), torch.Generator(), np.zeros(1)

    def draw() -> list[float]:
        array[0] += 1
        return [python.random(), numpy.random(), torch.rand((), generator=own).item(), array[0]]

    with Rollback([python, numpy, own, array]):
        first = draw()
    assert draw() == first


@pytest.mark.parametrize("watches", [False, True])
def test_a_large_tensor_is_restored_if_it_is_watched_or_declared(watches: bool) -> None:
    large, read = torch.zeros(SMALL + 1), torch.ones(2)
    with Rollback([large, read], watches=watches, mutable=() if watches else {id(large)}) as rollback:
        large.data[-2:].add_(read)
        assert rollback.written() == {id(large)}
    assert not large.any()


def test_neither_shared_memory_nor_nan_counts_as_a_change() -> None:
    vector = torch.zeros(4)
    with Rollback([vector[:2], torch.tensor(torch.nan)], shared={storage_of(vector)}) as rollback:
        vector += 1
    assert vector.all()
    assert not rollback.has_changed


REFERENCES: dict[str, Callable[[Any], object]] = {
    "module": lambda module: module,
    "layer": lambda module: module[0],
    "parameter": lambda module: module[0].bias,
    "buffer": lambda module: module[1].running_mean,
    "method": lambda module: module.forward,
    "closure": lambda module: lambda: module,
    "generator": lambda module: module.parameters(),
    "weak": lambda module: weakref.ref(module[0].bias),
}


@pytest.mark.parametrize("kind", REFERENCES)
def test_a_module_is_held_until_the_reference_is_garbage(kind: str) -> None:
    box: list[nn.Module] = [nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))]
    cycle = [REFERENCES[kind](box[0])]
    cycle.append(cycle)
    assert is_held(box)
    del cycle
    assert not is_held(box)


def test_references_from_inside_do_not_hold_a_module() -> None:
    def build() -> nn.Module:
        first, second = nn.Linear(2, 2), nn.Linear(2, 2)
        second.weight = first.weight
        second.register_forward_hook(lambda _, __, output: first(output))
        return nn.Sequential(first, second)

    box = [build()]
    assert not is_held(box)
