"""Compares the weighted gradients of simulated peers with the gradient of the full batch, in one process."""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from grapevine.scripts.runtime.step_gradients.losses import Losses

BATCH, CLASSES = 12, 5
#: The size of the first peer's shard in each step. With 0, both peers compute the full batch.
EVEN = (0, 0, 6, 6, 6, 6, 6, 6, 6, 6)
UNEVEN = (0, 0, 4, 4, 5, 7, 3, 8, 8, 1)


class Batch(NamedTuple):
    """A model's outputs for padded sequences. `out`, `target` and `label` belong to the first token of each."""

    logits: Tensor
    labels: Tensor
    mask: Tensor
    out: Tensor
    target: Tensor
    label: Tensor
    weight: Tensor
    n: int
    step: int


#: Returns a loss, or a list with one for each backward pass.
Loss = Callable[[Batch], Any]


@cache
def sequences(seed: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(2, 40, (BATCH,), generator=generator)
    return [torch.randn(int(length), CLASSES, generator=generator) for length in lengths]


def gradient(loss: Loss, step: int, shard: slice, accumulation: int) -> Tensor:
    weight = nn.Parameter(torch.arange(CLASSES**2).sin().view(CLASSES, CLASSES))
    bias = nn.Parameter(torch.zeros(CLASSES))
    for index in range(accumulation):
        rows = sequences(step * accumulation + index)[shard]
        inputs = pad_sequence(rows, batch_first=True)
        labels = pad_sequence([each.argmax(1) for each in rows], batch_first=True, padding_value=-100)
        logits = nn.functional.linear(inputs, weight, bias)
        found = loss(
            Batch(logits, labels, labels >= 0, logits[:, 0], inputs[:, 1], labels[:, 0], weight, len(rows), step)
        )
        for each in found if isinstance(found, list) else [found]:
            each.backward(retain_graph=True)
    assert weight.grad is not None
    return weight.grad


def compare(
    loss: Loss, cuts: Sequence[int], accumulation: int = 1, declared: str | None = None
) -> tuple[float, set[str]]:
    """Return the largest relative error of a step's gradient, and the warnings."""
    warnings: set[str] = set()
    sums, weights = torch.zeros(len(cuts), CLASSES, CLASSES), torch.zeros(len(cuts), 1, 1)
    for is_first in (True, False):
        losses = Losses(warnings.add)
        losses.num_batches, losses.declared_reduction = lambda: accumulation, declared
        with losses.observed():
            for step, cut in enumerate(cuts):
                shard = slice(0, cut or BATCH) if is_first else slice(cut, BATCH)
                own, samples = gradient(loss, step, shard, accumulation), (shard.stop - shard.start) * accumulation
                _, (factor, density, _) = losses.take(samples, BATCH * accumulation)
                if density:
                    sums[step] += own * factor * density * samples
                    weights[step] += density * samples
    full = torch.stack([gradient(loss, step, slice(None), accumulation) for step in range(len(cuts))])
    errors = (sums / weights - full).norm(dim=(1, 2)) / full.norm(dim=(1, 2))
    return float(errors.nan_to_num(1.0).max()), warnings
