"""Tests what a trial finds out about a call, and that it leaves no trace."""

import random
from collections.abc import Callable
from typing import Any

import numpy
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.checks.shardability import ShardabilityCheck
from grapevine.scripts.forward.hooks.profile.sharding_spec import (
    CONSTANT_OUTPUTS,
    HOOKS,
    MIXES_SAMPLES,
    ONE_SAMPLE,
    READS_VALUES,
    ShardingSpec,
    side_effect,
)
from grapevine.scripts.forward.hooks.tensors.trees import flatten_tree


class Model(nn.Module):
    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__()
        self.function, self.layer, self.norm = function, nn.Linear(4, 3), nn.BatchNorm1d(3)
        self.register_buffer("total", torch.zeros(3))
        self.seen: list[Tensor] = []

    def forward(self, x: Tensor, y: Tensor) -> Any:
        return self.function(self, self.layer(x), y)


def check(model: nn.Module, rows: int = 12) -> ShardingSpec:
    x, y = torch.arange(4.0 * rows).sin().view(rows, 4), torch.arange(rows) % 3
    return ShardabilityCheck(model, flatten_tree(((x, y), {})), lambda arguments: model(*arguments[0])).run()


def test_it_finds_how_each_result_is_joined() -> None:
    model = Model(lambda self, z, y: (z, z.T, z.flatten(), z.sum(), F.cross_entropy(z, y), torch.ones(2)))
    sharding_spec = check(model)
    assert (sharding_spec.obstacle, sharding_spec.batch_dims, sharding_spec.merge_rules) == (
        "",
        {0: 0, 1: 0},
        (0, 1, 0, "sum", "mean", "same"),
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_cast", [False, True])
@pytest.mark.parametrize(
    ("function", "obstacle"),
    [
        (lambda _, z, y: z, ""),
        (lambda _, z, y: z + 0.01 * z.mean(0), MIXES_SAMPLES),
        (lambda _, z, y: z @ z.T, MIXES_SAMPLES),
        (lambda _, z, y: z / z.abs().max().clamp(min=100), MIXES_SAMPLES),  # only in a batch with an outlier
        (lambda _, z, y: torch.where((z > 100).any(), z / 2, z), MIXES_SAMPLES),
        (lambda _, z, y: z - (z.mean(0) - 100).relu(), MIXES_SAMPLES),
        (lambda _, z, y: z / z.abs().amax(1, keepdim=True).clamp(min=100), ""),
        (lambda _, z, y: torch.stack([row - row[: 1 + label].max() for row, label in zip(z, y, strict=True)]), ""),
        (lambda _, z, y: z if z.isfinite().all() else None, ""),
        (lambda _, z, y: z + z[torch.randperm(len(z))], MIXES_SAMPLES),
        (lambda _, z, y: z + (z.mean(0) - z.mean(0).detach()), MIXES_SAMPLES),  # only its gradients mix
        (lambda _, z, y: F.cross_entropy(z, y, torch.tensor([1.0, 2.0, 3.0])), MIXES_SAMPLES),
        (lambda _, z, y: z + z[torch.rand(len(z)).argsort()], MIXES_SAMPLES),
        (lambda _, z, y: z + z.flip(0) if torch.rand(()) < 0.1 else z, MIXES_SAMPLES),
        (lambda _, z, y: z * torch.bernoulli(z.mean(0).sigmoid().expand_as(z)), MIXES_SAMPLES),
        (lambda _, z, y: z / len(z), MIXES_SAMPLES),
        (lambda _, z, y: z.sum(1).topk(min(len(z), 8)).values.mean(), MIXES_SAMPLES),
        (lambda _, z, y: F.cross_entropy(z, y) + 0.01 * z.float().mean(0).square().sum(), MIXES_SAMPLES),
        (lambda _, z, y: torch.autograd.grad(z.sin().sum(), z, create_graph=True), ""),
        (lambda _, z, y: (z.register_hook(torch.neg), z)[1], HOOKS),
        (lambda _, z, y: (z.register_hook(lambda _: None), z)[1], ""),
        (
            lambda self, z, y: (z.register_hook(self.seen.append), z)[1],
            side_effect("changes `Model.seen` in the backward pass"),
        ),
        (
            lambda self, z, y: self.total.__setattr__("data", z[0].detach().float()) or z,
            side_effect("changes `Model.total` in place"),
        ),
        (lambda self, z, y: self.total.numpy().fill(1) or z, side_effect("changes `Model.total`")),
        (
            lambda _, z, y: z + torch.rand((), generator=torch.Generator()),
            side_effect("draws from its own `torch.Generator`"),
        ),
        (lambda _, z, y: z + torch.rand((), generator=torch.default_generator), ""),
        (lambda _, z, y: 0 * z, CONSTANT_OUTPUTS),
        (lambda _, z, y: z * z.sum().item(), READS_VALUES),
        (lambda _, z, y: z * random.random(), side_effect("changes the state of `random`")),
    ],
)
def test_it_names_the_obstacle(function: Callable[..., Any], obstacle: str, is_cast: bool) -> None:
    torch.manual_seed(0)
    with torch.autocast("cpu", torch.bfloat16, enabled=is_cast):
        assert check(Model(function)).obstacle == obstacle


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "merge_rules"),
    [
        (lambda _, z, y: (z, z.T, F.cross_entropy(z, y)), (0, 1, "mean")),
        (lambda _, z, y: (z.square().sum(), z.sum(0)), ("sum", "sum")),  # its pieces guess other joins
        (lambda _, z, y: z + (z.mean(0) - z.mean(0).detach()), None),
        (lambda _, z, y: z.square().sum() + (len(z) * (z - z.detach())).sum(), None),
        (lambda _, z, y: z.square().mean() + (z - z.detach()).sum(), None),
        (lambda _, z, y: z @ z.T, None),
    ],
)
def test_a_batch_of_two_shows_joins_and_mixed_gradients(function: Callable[..., Any], merge_rules: object) -> None:
    torch.manual_seed(0)
    sharding_spec = check(Model(function), rows=2)
    assert (sharding_spec.obstacle or sharding_spec.merge_rules) == (merge_rules or MIXES_SAMPLES)


def test_a_batch_of_two_with_padding_costs_two_steps() -> None:
    layer, sizes = nn.Linear(4, 3), []
    x, y = torch.arange(24.0).sin().view(2, 3, 4), torch.tensor([[1, 2, 1], [2, -100, -100]])

    def compute(arguments: Any) -> Tensor:
        sizes.append(len(arguments[0][0]))
        return F.cross_entropy(layer(arguments[0][0]).flatten(0, 1), arguments[0][1].flatten())

    assert ShardabilityCheck(layer, flatten_tree(((x, y), {})), compute).run().merge_rules == ("mean",)
    assert sizes == [2, 1, 1]


def test_a_batch_of_one_is_no_evidence() -> None:
    assert check(Model(lambda _, z, y: z - z.mean(0)), rows=1).obstacle == ONE_SAMPLE


def test_it_notices_dropout_and_batch_norm() -> None:
    sharding_spec = check(Model(lambda self, z, y: F.dropout(self.norm(z))))
    assert (sharding_spec.obstacle, sharding_spec.uses_rng, sharding_spec.uses_batch_statistics) == ("", True, True)


def keep_everything(model: Any, z: Tensor, y: Tensor) -> Tensor:
    model.last, model.norm.eps = z, random.random() + numpy.random.rand()
    model.seen.append(z)
    model.total += z.detach().sum(0)
    model.layer.bias.data.add_(1)
    return F.dropout(model.norm(z))


@pytest.mark.parametrize("function", [keep_everything, lambda self, z, y: F.dropout(self.norm(z))])
def test_it_leaves_no_trace(function: Callable[..., Any]) -> None:
    def state() -> object:
        tensors = [each.tolist() for each in (*model.state_dict().values(), torch.get_rng_state())]
        gradients = [each.grad for each in model.parameters()]
        others = list(vars(model)), len(model.seen), model.norm.eps
        return tensors, gradients, others, random.getstate(), str(numpy.random.get_state())

    model = Model(function)
    before = state()
    check(model)
    assert state() == before


@pytest.mark.parametrize("is_training", [False, True])
def test_dropout_in_inference_mode_overwrites_no_weight(is_training: bool) -> None:
    model = Model(lambda self, z, y: z + F.dropout(self.layer.bias.expand_as(z), 0.0, is_training))
    before = model.layer.bias.clone()
    with torch.inference_mode():
        sharding_spec = check(model)
    assert (sharding_spec.obstacle, sharding_spec.uses_rng) == ("", False)
    assert torch.equal(model.layer.bias, before)


def limited(most: int) -> Model:
    def function(_: Any, z: Tensor, y: Tensor) -> Tensor:
        if len(z) > most:
            raise torch.OutOfMemoryError("the device is full")
        return z

    return Model(function)


def test_it_uses_fewer_rows_without_memory_and_names_an_exception() -> None:
    assert check(limited(10), 64).obstacle == ""
    assert "OutOfMemoryError (the device is full)" in check(limited(0)).obstacle


def test_shards_have_two_rows_if_one_row_is_squeezed() -> None:
    sharding_spec = check(Model(lambda _, z, y: z.squeeze()))
    assert (sharding_spec.obstacle, sharding_spec.min_rows) == ("", 2)


@pytest.mark.parametrize(
    ("rows", "min_batch_norm", "steps"), [(2, 1, 2), (3, 1, 2), (4, 1, 2), (64, 1, 1), (30, 16, 0.1)]
)
def test_it_costs_few_steps(rows: int, min_batch_norm: int, steps: float) -> None:
    model, x = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)), torch.randn(rows, 4)
    passes = []

    def compute(arguments: Any) -> Any:
        passes.append(count := len(result := model(*arguments[0])))
        result.grad_fn.register_prehook(lambda _: passes.append(2 * count))
        return result

    assert ShardabilityCheck(model, flatten_tree(((x,), {})), compute, min_batch_norm).run().obstacle == ""
    assert sum(passes) <= steps * 3 * rows
