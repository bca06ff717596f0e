"""The guards of a steady forward pass agree with a full analysis, and their function calls don't grow with the model."""

import cProfile
import random
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.checks.watch import StateWatcher
from grapevine.scripts.forward.hooks.tensors.call_context import has_hooks, running_statistics
from grapevine.scripts.forward.hooks.tensors.flat_buffers import FlatBuffers
from grapevine.scripts.forward.hooks.tensors.inventory import ModuleInventory
from tests.nightly import nightly_except


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear, self.norm, self.inner = nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Sequential(nn.ReLU())
        self.count, self.history, self.options = 0, ([1],), SimpleNamespace(table={"a": torch.zeros(2)})


#: Each gets two blocks of a model.
CHANGES: list[Callable[[Any, Any], object]] = [
    lambda a, b: None,
    lambda a, b: a.inner.append(Block()),
    lambda a, b: a.inner.append(b.linear),
    lambda a, b: len(a.inner) and a.inner.pop(-1),
    lambda a, b: setattr(a, "linear", nn.Linear(2, 2)),
    lambda a, b: setattr(a, "linear", b.linear),
    lambda a, b: setattr(a.linear, "weight", b.linear.weight),
    lambda a, b: setattr(a.linear, "bias", None),
    lambda a, b: setattr(a, "extra", nn.Parameter(torch.ones(1))),
    lambda a, b: setattr(a, "count", a.count + 1),
    lambda a, b: setattr(a.linear.weight, "data", a.linear.weight.data + 1),
    lambda a, b: a.norm.train(not a.norm.training),
    lambda a, b: a.norm.running_mean.data.add_(1),
    lambda a, b: a.norm.num_batches_tracked.add_(1),
    lambda a, b: a.history[0].append(2),
    lambda a, b: a.options.table["a"].data.add_(1),
    lambda a, b: a.options.table.update(b=a.count),
    lambda a, b: a.register_forward_hook(print),
    lambda a, b: a._forward_hooks.clear(),
    lambda a, b: a.linear.to(torch.float64 if a.linear.weight.dtype == torch.float32 else torch.float32),
    lambda a, b: a.register_buffer("mask", torch.ones(2)),
    lambda a, b: setattr(a.norm, "note", None),
    lambda a, b: setattr(a.norm, "note", [a.count, object()]),
    lambda a, b: (getattr(a.norm, "note", None) or []).append(1),
]


def full_state(value: Any) -> object:
    if isinstance(value, Tensor):
        return id(value), value.dtype, value.tolist()
    if isinstance(value, nn.Module | SimpleNamespace):
        return id(value), full_state(vars(value))
    if isinstance(value, dict):
        return {key: full_state(each) for key, each in value.items()}
    return [*map(full_state, value)] if isinstance(value, list | tuple) else value


@pytest.mark.parametrize("seed", nightly_except(range(8), 0, 1))
@pytest.mark.slow
def test_the_guards_agree_with_a_full_analysis_after_random_changes(seed: int) -> None:
    generator, model = random.Random(seed), nn.Sequential(Block(), Block())
    for _ in range(80):
        generator.choice([*model.modules()]).requires_grad_(generator.random() < 0.5)
        inventory = ModuleInventory(model)
        assert inventory.layers == [*model.modules()]
        assert [*map(id, inventory.parameters)] == [*map(id, model.parameters())]
        assert [*map(id, inventory.trained)] == [id(each) for each in model.parameters() if each.requires_grad]
        norms = [each for each in model.modules() if type(each) is nn.BatchNorm1d and each.training]
        assert [*map(id, running_statistics(inventory.layers))] == [id(b) for each in norms for b in each.buffers()]
        assert has_hooks(inventory.layers, ()) == any(each._forward_hooks for each in model.modules())
        before, watch = full_state(model), StateWatcher(inventory.layers)
        generator.choice(CHANGES)(*generator.choices([each for each in model.modules() if type(each) is Block], k=2))
        assert bool(watch.find_change()) == (full_state(model) != before)
        if generator.random() < 0.4:
            assert watch.restore()
            assert full_state(model) == before


@pytest.mark.slow
def test_the_guards_make_as_many_calls_for_a_large_model_as_for_a_small_one() -> None:
    def count(num_blocks: int) -> int:
        model = nn.Sequential(*(Block() for _ in range(num_blocks)))
        for _ in range(2):
            with cProfile.Profile() as profile:
                inventory = ModuleInventory(model)
                statistics = FlatBuffers(running_statistics(inventory.layers))
                watch = StateWatcher(inventory.layers, statistics.tensors)
                statistics.load_vector(statistics.to_vector(statistics.read(), torch.device("cpu")))
                _ = watch.switches((), ()), watch.numbers(()), watch.find_change()
        return sum(each.callcount for each in profile.getstats())

    # The minimum leaves out the finalizers that a garbage collection runs.
    assert min(count(60) for _ in range(3)) < count(2) + 30


@pytest.mark.slow
def test_the_inventory_keeps_no_module_alive() -> None:
    model = Block()
    ModuleInventory(model)
    linear = weakref.ref(model.linear)
    del model.linear
    assert linear() is None
    assert ModuleInventory(model).layers == [*model.modules()]


def test_flat_buffers_keep_the_order_and_the_precision_of_mixed_dtypes() -> None:
    buffers = FlatBuffers([torch.tensor([1, 2]).half(), torch.tensor(4097), torch.tensor([3]).half()])
    with torch.autocast("cpu", torch.bfloat16):
        vector = buffers.to_vector(buffers.read(), torch.device("cpu"))
    assert vector.tolist() == [1, 2, 4097, 3]
    buffers.load_vector(vector + 1.75)
    assert [each.tolist() for each in buffers.tensors] == [[2.75, 3.75], 4099, [4.75]]
