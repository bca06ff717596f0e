"""Tests that the shards of many forms of loss give the gradient of the full batch, or a warning."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, kl_div, mse_loss

from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.scripts.runtime.step_gradients.losses import AMBIGUOUS, COMPARING, DENOMINATORS, MIXED, PADDED, STATISTIC
from tests.scripts.loader.simulated_shards import BATCH, CLASSES, EVEN, UNEVEN, Batch, Loss, compare

ROUNDING = 1e-4
AS_MEAN = AMBIGUOUS.format("mean")


def tokens(b: Batch, reduction: str = "mean", **options: Any) -> Tensor:
    return cross_entropy(b.logits.transpose(1, 2), b.labels, reduction=reduction, **options)


def flat(b: Batch, reduction: str = "mean") -> Tensor:
    return cross_entropy(b.logits.flatten(0, 1), b.labels.flatten(), reduction=reduction)


def errors(b: Batch) -> Tensor:
    return (b.out - b.target).square()


def per_sample(b: Batch) -> list[Tensor]:
    return [*map(cross_entropy, b.logits, b.labels, strict=True)]


def chunks(b: Batch) -> Iterator[tuple[Tensor, int]]:
    return (
        (cross_entropy(out, label), len(out))
        for out, label in zip(torch.split(b.out, 5), torch.split(b.label, 5), strict=True)
    )


def dice(out: Tensor, target: Tensor, dim: int | None = None) -> Tensor:
    return 1 - (2 * (out.sigmoid() * (target > 0)).sum(dim) + 1) / (out.sigmoid().sum(dim) + (target > 0).sum(dim) + 1)


def smoothed(b: Batch) -> Tensor:
    uniform = -(b.logits.log_softmax(2).sum(2) * b.mask).sum() / (b.mask.sum() * CLASSES)
    return 0.9 * (tokens(b, "none").sum() / b.mask.sum()) + 0.1 * uniform


def contrastive(b: Batch) -> Tensor:
    return cross_entropy(b.out @ b.target.T, torch.arange(b.n))


def deep(values: Tensor) -> Tensor:
    for _ in range(320):
        values = values.clone()
    return values.square().mean()


class FusedSum(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, values: Tensor) -> Tensor:
        context.shape = values.shape
        return values.sum()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> Tensor:
        return gradients[0].expand(context.shape)


def fused(b: Batch) -> Any:
    return FusedSum.apply(errors(b))


EXACT: dict[str, Loss] = {
    "classes": lambda b: cross_entropy(b.out, b.label) / 4,
    "class weights": lambda b: cross_entropy(b.out, b.label, torch.arange(1.0, 6.0)),
    "soft labels": lambda b: cross_entropy(b.out, b.target.softmax(1)),
    "squeezed": lambda b: mse_loss(b.out.squeeze(), b.target.squeeze()),
    "squeezed sum": lambda b: errors(b)[:, :1].squeeze().exp().log().sum(),
    "binary": lambda b: binary_cross_entropy_with_logits(b.out, b.target.sigmoid()),
    "distillation": lambda b: (
        kl_div(b.out.log_softmax(1), b.target.softmax(1), reduction="batchmean") * 4 + b.out.mean()
    ),
    "tokens": tokens,
    "flat tokens": flat,
    "smoothing of torch": lambda b: tokens(b, label_smoothing=0.1),
    "smoothing of Trainer": smoothed,
    "tokens of Trainer": lambda b: flat(b, "sum") / b.mask.sum(),
    "float mask": lambda b: tokens(b, "none").sum() / (b.mask.float().sum() + 1e-8),
    "normalized mask": lambda b: (tokens(b, "none") * (b.mask / b.mask.sum())).sum(),
    "tokens per sequence": lambda b: (tokens(b, "none").sum(1) / b.mask.sum(1)).mean(),
    "tokens over samples": lambda b: flat(b, "sum") / b.n,
    "mean times tokens": lambda b: flat(b) * b.mask.sum(),
    "function of a selection": lambda b: b.logits[b.mask].square().mean(),
    "VAE": lambda b: mse_loss(b.out, b.target, reduction="sum") - 0.5 * (1 + b.out - b.out.exp()).sum(),
    "mean of sums over samples": lambda b: errors(b).sum(0).mean(),
    "sum of means over samples": lambda b: errors(b).mean(0).sum(),
    "samples in the last dimension": lambda b: errors(b).T.mean(0).sum(),
    "squared norm": lambda b: (b.out - b.target).norm() ** 2,
    "view of a sum": lambda b: errors(b).sum().view(1),
    "norm penalty": lambda b: errors(b).mean() + 0.1 * b.weight.norm(),
    "orthogonality": lambda b: flat(b) + (b.weight @ b.weight.T - torch.eye(CLASSES)).square().mean(),
    "learned weight": lambda b: (-b.weight[0, 1]).exp() * errors(b).mean() + b.weight[0, 1],
    "Dice per sample": lambda b: dice(b.out, b.target, 1).mean(),
    "loop": lambda b: sum(per_sample(b)),
    "loop over the size": lambda b: sum(per_sample(b)) / b.n,
    "loop of fractions": lambda b: sum(each / b.n for each in per_sample(b)),
    "loop of weighted losses": lambda b: sum(each / 2 for each in per_sample(b)),
    "loop with own divisors": lambda b: sum(x.sum() / m.sum() for x, m in zip(tokens(b, "none"), b.mask, strict=True)),
    "loop of Dice": lambda b: sum(map(dice, b.out, b.target, strict=True)) / b.n,
    "stacked sum": lambda b: torch.stack(per_sample(b)).sum(),
    "stacked mean": lambda b: torch.stack(per_sample(b)).mean(),
    "loop over time": lambda b: sum(each.mean() for each in tokens(b, "none").T),
    "backward pass per sample": per_sample,
    "two backward passes": lambda b: [errors(b).mean(), cross_entropy(b.out, b.label)],
    "uneven micro-batches": lambda b: [loss * size / b.n for loss, size in chunks(b)],
    "summed micro-batches": lambda b: [each.sum() / b.n for each in torch.split(errors(b), 5)],
}
#: These are exact too, but the graph does not prove it.
NEEDLESSLY_REPORTED: dict[str, Loss] = {
    "fused mean": lambda b: fused(b) / b.n,
    "fractions of micro-batches": lambda b: [loss * (size / b.n) for loss, size in chunks(b)],
}
REPORTED: dict[str, tuple[Loss, str]] = {
    "sum over the padded length": (lambda b: tokens(b, "sum") / b.labels.size(1), PADDED),
    "flat sum over the padded length": (lambda b: flat(b, "sum") / b.labels.size(1), PADDED),
    "mean with padding": (lambda b: tokens(b, "none").mean(), PADDED),
    "flat mean with padding": (lambda b: flat(b, "none").mean(), PADDED),
    "batch Dice": (lambda b: dice(b.out, b.target), COMPARING),
    "Dice per class": (lambda b: dice(b.out, b.target, 0).mean() + errors(b).mean(), COMPARING),
    "root of a mean": (lambda b: mse_loss(b.out, b.target).sqrt(), COMPARING),
    "function of means": (lambda b: torch.stack([b.out.mean(), errors(b).mean()]).square().sum(), COMPARING),
    "norm": (lambda b: (b.out - b.target).norm(), COMPARING),
    "contrastive": (contrastive, COMPARING),
    "late contrastive term": (lambda b: errors(b).mean() + (contrastive(b) if b.step > 4 else 0), COMPARING),
    "covariance": (lambda b: (b.out.T @ b.out / b.n).square().mean(), COMPARING),
    "centered": (lambda b: (b.out - b.out.mean(0)).square().mean(), COMPARING),
    "centered in an early layer": (lambda b: deep(b.out - b.out.mean(0)), COMPARING),
    "pairs in an early layer": (lambda b: deep((b.out[:, None] - b.out).abs().sum(1)), COMPARING),
    "hard examples": (lambda b: errors(b).flatten().topk(2 * b.n).values.mean(), COMPARING),
    "risk sets": (lambda b: (b.out.logcumsumexp(0) - b.out).mean(), COMPARING),
    "tokens and samples": (lambda b: flat(b) + errors(b).mean(), DENOMINATORS),
    "two selections": (lambda b: errors(b)[b.target > 0].mean() + b.logits[b.mask].mean(), DENOMINATORS),
    "tokens times the size": (lambda b: flat(b) * b.n, DENOMINATORS),
    "mean and sum": (lambda b: errors(b).mean() + b.out.sum(), MIXED),
    "mean over the size": (lambda b: errors(b).mean() / b.n, MIXED),
    "penalty over the size": (lambda b: (errors(b).sum() + b.weight.square().sum()) / b.n, MIXED),
    "fused sum": (fused, AS_MEAN),
    "loop that skips samples": (
        lambda b: sum(x for x, m in zip(per_sample(b), b.mask, strict=True) if m.sum() != 9),
        AS_MEAN,
    ),
    "sum over a schedule": (lambda b: errors(b).sum() / (1 + b.step / 7), AS_MEAN),
    "normalized by itself": (lambda b: errors(b).mean() / errors(b).mean().detach(), AS_MEAN),
    "softmax weights": (lambda b: (errors(b)[:, 0] * b.target[:, 0].softmax(0)).sum(), AS_MEAN),
}
#: For each statistic of the batch without a gradient: a loss that uses it, and a similar one that is exact.
STATISTICS: dict[str, tuple[Loss, Loss]] = {
    "advantages": (
        lambda b: (b.out[:, 0] * (b.target[:, 0] - b.target[:, 0].mean())).mean(),
        lambda b: (b.out[:, 0] * b.target[:, 0].sign()).mean(),
    ),
    "targets": (
        lambda b: mse_loss(b.out, b.target - b.target.mean(0)),
        lambda b: mse_loss(b.out, b.target - b.target.mean(1, keepdim=True)),
    ),
    "sample weights": (
        lambda b: (b.target.exp() / b.target.exp().mean() * errors(b)).sum(),
        lambda b: (b.target.exp() * errors(b)).sum(),
    ),
    "class weights": (
        lambda b: cross_entropy(b.out, b.label, 1 / (1 + b.label.bincount(minlength=CLASSES))),
        EXACT["class weights"],
    ),
    "positive weight": (
        lambda b: binary_cross_entropy_with_logits(b.out, b.target.sigmoid(), pos_weight=b.target.sigmoid().mean()),
        lambda b: binary_cross_entropy_with_logits(b.out, b.target.sigmoid(), pos_weight=b.target.sigmoid()),
    ),
    "scale": (
        lambda b: cross_entropy(b.out / b.out.detach().std(), b.label),
        lambda b: cross_entropy(b.out / 0.9**b.step, b.label),
    ),
    "mined negatives": (
        lambda b: (b.out * b.out[(b.target @ b.target.T).argmin(1)]).mean(),
        lambda b: errors(b)[b.label.argsort()].mean(),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STATISTICS)
def test_a_statistic_of_the_batch_is_reported(name: str) -> None:
    results = [compare(loss, EVEN + EVEN[2:]) for loss in STATISTICS[name]]
    assert [(error < ROUNDING, warnings) for error, warnings in results] == [(False, {STATISTIC}), (True, set())]


@pytest.mark.parametrize("name", EXACT)
@pytest.mark.slow
def test_the_shards_give_the_full_gradient_without_a_warning(name: str) -> None:
    # The normalized mask of a single sample looks like its soft label.
    for cuts in (EVEN, UNEVEN[:-1] if name == "normalized mask" else UNEVEN):
        error, warnings = compare(EXACT[name], cuts)
        assert (error < ROUNDING, warnings) == (True, set()), (error, cuts)


@pytest.mark.parametrize("name", NEEDLESSLY_REPORTED)
def test_an_unproven_mean_is_still_weighted_as_one(name: str) -> None:
    error, warnings = compare(NEEDLESSLY_REPORTED[name], UNEVEN)
    assert error < ROUNDING
    assert AS_MEAN in warnings


@pytest.mark.parametrize("name", REPORTED)
@pytest.mark.slow
def test_another_gradient_is_reported_with_its_cause(name: str) -> None:
    loss, cause = REPORTED[name]
    for cuts in (EVEN, UNEVEN):
        error, warnings = compare(loss, cuts)
        assert error > ROUNDING
        assert cause in warnings, (error, cuts, [each[:40] for each in warnings])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["classes", "VAE", "loop", "tokens over samples"])
def test_accumulation_is_exact(name: str) -> None:
    error, warnings = compare(EXACT[name], UNEVEN, accumulation=2)
    assert error < ROUNDING
    assert not warnings


def test_accumulated_means_over_tokens_are_reported() -> None:
    error, warnings = compare(flat, EVEN, accumulation=2)
    assert (error > 0.01, warnings) == (True, {DENOMINATORS})


@pytest.mark.slow
def test_without_a_full_batch_only_unproven_losses_are_reported() -> None:
    assert compare(lambda b: errors(b).sum() / BATCH, EVEN[2:])[1] == {AS_MEAN}
    assert compare(EXACT["loop"], EVEN[2:])[1] == {AS_MEAN}
    for name in ("classes", "flat tokens", "tokens of Trainer", "tokens over samples", "VAE"):
        error, warnings = compare(EXACT[name], [4] * 8)
        assert error < ROUNDING
        assert not warnings, name


def test_the_option_silences_only_what_it_fixes() -> None:
    error, warnings = compare(fused, UNEVEN, declared="sum")
    assert error < ROUNDING
    assert not warnings
    assert compare(REPORTED["mean and sum"][0], EVEN, declared="sum")[1] == {MIXED}


def local_hooks(warnings: list[str]) -> Gradients:
    """Return the hooks of a gossip peer that has 2 of 8 samples, and steps with its own gradient."""
    adder = Mock(allocate=torch.zeros)
    hooks = Gradients(adder, lambda: 2, warnings.append, keeps_own=lambda *_: True, num_whole=lambda: 8)
    hooks.losses.is_local = True
    return hooks


def test_a_sum_is_scaled_once_for_each_parameter_of_several_optimizers() -> None:
    model = nn.Linear(1, 1)
    with local_hooks([]).active():
        optimizers = [torch.optim.SGD([each]) for each in (model.weight, model.bias, model.bias)]
        model(torch.ones(2, 1)).sum().backward()
        for optimizer in optimizers:
            optimizer.step()
    assert [each.grad for each in model.parameters()] == [8, 8]


def test_a_local_gradient_is_weighted_by_its_share_of_the_expected_tokens() -> None:
    model = nn.Linear(1, 4)
    with local_hooks([]).active():
        optimizer = torch.optim.SGD(model.parameters())
        for count in (2, 6):
            optimizer.zero_grad()
            model(torch.ones(2, 1)).flatten()[torch.arange(count)].mean().backward()
            optimizer.step()
    assert model.bias.grad is not None
    assert float(model.bias.grad.sum()) == pytest.approx(
        4 * 6 / (6 + 3 * 4)
    )  # the three other shards have 4 on average


def test_gradients_without_a_backward_pass_are_reported() -> None:
    model, warnings = nn.Linear(1, 1), list[str]()
    with local_hooks(warnings).active():
        optimizer = torch.optim.SGD([model.bias])
        for _ in range(2):
            (model.bias.grad,) = torch.autograd.grad(model(torch.ones(2, 1)).sum(), model.bias)
            optimizer.step()
    assert warnings == [AS_MEAN]
