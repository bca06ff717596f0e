"""Trains a linear classifier over the gradient ring, without processes. Sites with unusual data count, and a faulty one does no harm."""

from collections.abc import Callable
from functools import partial

import pytest
import torch
from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits, pad
from torch.optim import SGD, Adam

from tests.sites.daemon.test_faulty_gradients import VALUES, step
from tests.sites.daemon.test_gradient_ring import Site

pytestmark = pytest.mark.slow

DIM, STEPS = 8, 40


def inputs(labels: Tensor) -> Tensor:
    """Return two overlapping Gaussian classes, with a constant feature for the bias."""
    return pad(torch.randn(len(labels), DIM) + labels[:, None], (0, 1), value=1.0)


def recalls(
    loss: Callable[[Tensor, int, int], Tensor],
    bias: float,
    kind: type[SGD | Adam] = SGD,
    *,
    noise: float = 0.0,
    quarantines: bool = True,
) -> list[float]:
    """Train with the `loss` of the weights, a site and a step. Return the recall of each class.

    Each site adds Gaussian noise to all elements that it sends, as in DP-SGD. `noise` is the standard deviation."""
    torch.manual_seed(0)
    sites, weights = [*map(Site, range(3))], pad(torch.zeros(DIM), (0, 1), value=bias).requires_grad_()
    optimizer, generator = kind([weights], 0.1), torch.Generator().manual_seed(1)
    for each in sites:
        each.ring.state.quarantines = quarantines
    for number in range(STEPS):
        own = torch.stack([torch.autograd.grad(loss(weights, site, number), weights)[0] for site in range(3)])
        sent = pad(own, (0, VALUES.shape[1] - len(weights)))
        sent[:, :-3] += noise * torch.randn(sent[:, :-3].shape, generator=generator)  # the rest are buffers
        weights.grad = step(sites, sent).mean.values[: len(weights)]
        optimizer.step()
    return [float(((inputs(torch.full([500], each)) @ weights > 0) == each).float().mean()) for each in (0.0, 1.0)]


def rare_class_loss(weights: Tensor, site: int, number: int, num_owners: int = 1) -> Tensor:
    labels = torch.zeros(32)
    labels[0] = number % 4 == 0 and site == number % num_owners
    return binary_cross_entropy_with_logits(inputs(labels) @ weights, labels, pos_weight=torch.tensor(383.0))


@pytest.mark.parametrize("num_owners", [1, 3], ids=["at one site", "at all sites"])
def test_the_model_learns_a_rare_class(num_owners: int) -> None:
    assert min(recalls(partial(rare_class_loss, num_owners=num_owners), -3.0)) > 0.7


@pytest.mark.parametrize("noise", [0.005, 0.3], ids=["weak noise", "strong noise"])
def test_noisy_sites_learn_a_rare_class_as_well_as_without_the_quarantine(noise: float) -> None:
    expected = recalls(rare_class_loss, -3.0, noise=noise, quarantines=False)
    assert min(expected) > 0.7
    assert recalls(rare_class_loss, -3.0, noise=noise) == expected


def test_the_model_learns_the_new_class_of_a_site() -> None:
    def loss(weights: Tensor, site: int, number: int) -> Tensor:
        labels = torch.full([32], float(site == 0))
        return 4 * binary_cross_entropy_with_logits(inputs(labels) @ weights, labels)

    assert min(recalls(loss, -5.0, Adam)) > 0.7


def test_a_faulty_site_with_some_harmless_batches_does_no_harm() -> None:
    def loss(weights: Tensor, site: int, number: int) -> Tensor:
        labels, is_faulty = torch.arange(32.0) % 2, site == 0 and number % 8 != 2
        garbage = 255 * is_faulty * torch.randn(len(weights)) @ weights
        return binary_cross_entropy_with_logits(inputs(labels) @ weights, labels) + garbage

    assert min(recalls(loss, -3.0)) > 0.7
