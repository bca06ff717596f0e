"""Tests that each machine gets the loss of the whole batch, or a warning if that is impossible."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim import SGD

from grapevine.scripts.runtime.step_gradients.losses import COMPARING, MIXED
from tests.scripts.loader.two_processes import BATCH, FIRST_PART, Machine, Share, batches, check, make_model


def classes(targets: Tensor) -> Tensor:
    return (targets[:, 0] > 0).long()


def tokens(outputs: Tensor, targets: Tensor, **options: Any) -> Tensor:
    """Return the loss of sequences of four tokens, some of which are padding."""
    labels = torch.where(is_token(targets), (targets > 0).long(), -100)
    scores = torch.cat([outputs, -outputs], 1)[:, :, None] * torch.arange(1.0, 5.0)
    return cross_entropy(scores, labels, **options)


def is_token(targets: Tensor) -> Tensor:
    return targets.abs() > torch.tensor([0.0, 0.4, 0.7, 0.9])


def means(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return a vector of losses that is filled in place, as detectors do."""
    losses = torch.zeros(2)
    losses[0], losses[1] = mse_loss(outputs, targets), outputs.abs().sum() / len(outputs)
    losses[1] *= 0.5
    return losses


def similarities(outputs: Tensor, targets: Tensor) -> Tensor:
    return cross_entropy(outputs @ targets.T, torch.arange(len(outputs)))


#: The arguments are the outputs, the targets, and the weights of a layer.
LOSSES: dict[str, Callable[[Tensor, Tensor, Tensor], Tensor]] = {
    "mean": lambda o, t, w: mse_loss(o, t),
    "sum": lambda o, t, w: mse_loss(o, t, reduction="sum"),
    "own sum": lambda o, t, w: 0.5 * (o - t).square().sum() - 0.1 * torch.sum(o),
    "sum of means": lambda o, t, w: (o - t).square().mean(1).sum(),
    "sum by a constant": lambda o, t, w: (o - t).square().sum() / BATCH,
    "own mean": lambda o, t, w: (o - t).square().sum() / len(o),
    "mean by a factor": lambda o, t, w: 1 / (2 * len(o)) * (o - t).square().sum(),
    "means times the batch size": lambda o, t, w: (0.05 * mse_loss(o, t) + o.abs().mean()) * len(o),
    "vector of means times the batch size": lambda o, t, w: (means(o, t) * len(o)).sum(),
    "means weighted by their sizes": lambda o, t, w: (mse_loss(o, t) * len(o) + o.mean() * len(o)) / (2 * len(o)),
    "own mean weighted by its size": lambda o, t, w: (o - t).square().sum() / len(o) * len(o) / len(o),
    "mean times the size of one shard": lambda o, t, w: mse_loss(o, t) * FIRST_PART,
    "mean by a factor and a constant divisor": lambda o, t, w: (o - t).square().sum() * (1 / len(o)) / 4,
    "mean by weights": lambda o, t, w: ((o - t).square() * torch.full_like(t, 1 / len(t))).sum(),
    "mean over the second dimension": lambda o, t, w: (o - t).T.square().sum(0).mean(),
    "loop": lambda o, t, w: torch.stack([(a - b).square().sum() for a, b in zip(o, t, strict=True)]).mean(),
    "tasks": lambda o, t, w: (torch.stack([mse_loss(o, t), o.mean()]) * torch.tensor([1.0, 0.1])).sum(),
    "penalty": lambda o, t, w: mse_loss(o, t) + 0.1 * w.square().sum() / 2,
    "class weights": lambda o, t, w: cross_entropy(torch.cat([o, -o], 1), classes(t), torch.tensor([1.0, 9.0])),
    "tokens": lambda o, t, w: tokens(o, t) + 0.1 * w.abs().sum(),
    "smoothed tokens": lambda o, t, w: tokens(o, t, label_smoothing=0.1),
    "tokens of Trainer": lambda o, t, w: tokens(o, t, reduction="sum") / is_token(t).sum(),
    "selection": lambda o, t, w: (o - t).square()[t > -0.5].mean(),
    "parts without tokens": lambda o, t, w: ((o - t).square() * (t > 0.4)).sum() / (t > 0.4).sum(),
}
INEXACT: dict[str, Callable[[Tensor, Tensor, Tensor], Tensor]] = {
    "mean and sum": lambda o, t, w: mse_loss(o, t) + o.square().sum(),
    "sum and penalty": lambda o, t, w: mse_loss(o, t, reduction="sum") + w.square().sum(),
    "contrastive": lambda o, t, w: similarities(o, t),
    "distances": lambda o, t, w: torch.cdist(o, t).min(1).values.mean(),
}


def train_and_print(machine: Machine, name: str) -> list[Tensor]:
    """Return which warnings have appeared, the losses that the script sees after each step, and the model."""
    model = make_model()
    optimizer = SGD(model.parameters(), lr=0.01)
    machine.num_whole = BATCH
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    losses = []
    for x, y in batches(machine, num_whole=2):
        optimizer.zero_grad()
        loss = (LOSSES | INEXACT)[name](model(x), y, next(model.parameters()))
        scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
        scaler.step(optimizer)
        scaler.update()
        losses.append(loss.item())
    assert set(machine.warnings) <= {MIXED, COMPARING}
    warnings = [machine.warnings.count(sentence) for sentence in (MIXED, COMPARING)]
    return [torch.tensor(warnings), torch.tensor(losses), *model.parameters()]


@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.slow
def test_gradient_and_loss_are_those_of_the_whole_batch(share: Share, name: str) -> None:
    check(share, partial(train_and_print, name=name))


def train_two_losses(machine: Machine) -> list[Tensor]:
    return [*train_and_print(machine, "own mean"), *train_and_print(machine, "sum")]


def test_a_sum_is_no_mean_because_an_earlier_model_had_one(share: Share) -> None:
    check(share, train_two_losses)


@pytest.mark.parametrize("name", INEXACT)
def test_a_loss_that_needs_whole_batches_is_reported_once(share: Share, name: str) -> None:
    for result in share(partial(train_and_print, name=name)):
        assert result.values[0] == ([1, 0] if "sum" in name else [0, 1])
