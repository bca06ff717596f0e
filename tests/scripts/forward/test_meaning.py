"""Tests that divided calls keep their meaning: gradients between results, repeated random numbers, and BatchNorm on ordered batches."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.calls.rng_history import advance
from tests.scripts.forward.imagined import imagined


class Chain(nn.Module):
    """Each of its results depends on the one after it. It returns the last one twice."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(4, width), nn.Linear(width, 3)

    def forward(self, x: Tensor) -> tuple[Tensor, ...]:
        scores = self.head((features := self.body(x)).tanh())
        part = scores.square().mean()
        return 2 * part + scores.mean(), part, scores, features, features


def hooked(results: tuple[Tensor, ...], number: int) -> Tensor:
    results[number].register_hook(lambda gradient: -0.5 * gradient)  # type: ignore[no-untyped-call]
    return results[0] + results[3].sum(1).mean()


def all_hooked(results: tuple[Tensor, ...], number: int) -> Tensor:
    return [hooked(results, each) for each in range(1, number + 1)][-1]


def hooked_after_its_use(results: tuple[Tensor, ...], number: int) -> Tensor:
    return F.cross_entropy(results[3][:, 1:], torch.arange(12) % 3) + hooked(results, number)


def penalized(results: tuple[Tensor, ...], number: int) -> Tensor:
    (slope,) = torch.autograd.grad(results[0], results[number], create_graph=True)
    return results[0] + 10 * slope.square().sum()


def retained(results: tuple[Tensor, ...], number: int) -> Any:
    results[number].retain_grad()
    results[0].backward(retain_graph=True)  # type: ignore[no-untyped-call]
    return (results[number] * results[number].grad.clone()).sum()  # type: ignore[union-attr]


@pytest.mark.parametrize(("number", "width"), [(1, 8), (2, 8), (4, 8), (3, 6000)])
@pytest.mark.parametrize("loss_of", [hooked, all_hooked, hooked_after_its_use, penalized, retained])
@pytest.mark.slow
def test_gradients_flow_between_results(loss_of: Callable[..., Any], number: int, width: int) -> None:
    def gradients() -> list[Any]:
        torch.manual_seed(0)
        model, x = Chain(width), torch.randn(12, 4, requires_grad=True)
        loss_of(model(x), number).backward()
        return [each.grad for each in (x, *model.parameters())]

    expected = gradients()
    with imagined() as cluster:
        torch.testing.assert_close(gradients(), expected, rtol=1e-4, atol=1e-5)
    assert (cluster.obstacles[0], cluster.num_divided) == ("", 1)


def test_results_that_depend_on_each_other_stay_divided() -> None:
    model = Chain(6000)
    with imagined() as cluster:
        for _ in range(3):
            model(torch.randn(12, 4))[0].backward()
            model.zero_grad()
    assert (cluster.num_divided, cluster.num_sums) == (3, 3)


@pytest.mark.slow
@pytest.mark.parametrize("second", [nullcontext, torch.no_grad])
@pytest.mark.parametrize("first", [nullcontext, torch.no_grad])
def test_a_restored_generator_repeats_the_dropout(first: Any, second: Any) -> None:
    model, x = nn.Sequential(layer := nn.Linear(4, 50), nn.Dropout()), torch.randn(12, 4)
    with imagined() as cluster:
        with torch.random.fork_rng(), first():
            before = [model(x), model(x)]
        assert cluster.num_divided == (2 if first is nullcontext else 0)
        with second():
            again = [model(x), model(x)]
        torch.testing.assert_close(again, before)
        assert not torch.equal(*before)
        if second is nullcontext:
            again[1].sum().backward()
            torch.testing.assert_close(layer.bias.grad, 2.0 * (before[1] != 0).sum(0))


def test_the_same_seed_repeats_a_training_with_dropout() -> None:
    def train() -> list[Any]:
        torch.manual_seed(1)
        model = nn.Sequential(nn.Linear(4, 8), nn.Dropout())
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(4):
            model(torch.randn(12, 4)).square().mean().backward()
            optimizer.step()
        return [*model.parameters()]

    with imagined() as cluster:
        torch.testing.assert_close(train(), train())
    assert cluster.num_divided == 8


@pytest.mark.parametrize("drawn", [0, 1, 623, 624, 625])
def test_a_call_changes_the_state_of_the_generator_but_not_its_numbers(drawn: int) -> None:
    torch.manual_seed(3)
    torch.rand(drawn)
    with torch.random.fork_rng():
        state, expected = torch.get_rng_state(), torch.rand(2000)
    advance(torch.device("cpu"), 12345)
    assert not torch.equal(torch.get_rng_state(), state)
    assert torch.equal(torch.rand(2000), expected)


@pytest.mark.slow
@pytest.mark.parametrize("width", [3, 2000])
@pytest.mark.parametrize("kinds", [torch.arange(64) // 32, torch.arange(64) % 2], ids=["halves", "alternating"])
def test_batch_norm_gets_a_random_subset_of_an_ordered_batch(kinds: Tensor, width: int) -> None:
    torch.manual_seed(0)
    model, x = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, width)), torch.randn(64, 4) + 5 * kinds[:, None]

    def results() -> list[Any]:
        model.zero_grad()
        scores = model(inputs := x.clone().requires_grad_())
        (F.cross_entropy(scores, kinds) + (scores[:, 0] * torch.arange(64).sin()).mean()).backward()
        return [scores + 0, inputs.grad, model[1].weight.grad]

    expected = results()
    with imagined() as cluster:
        found = results()
    assert cluster.num_divided == 1
    assert all((a - b).norm() < 0.3 * b.norm() for a, b in zip(found, expected, strict=True))
