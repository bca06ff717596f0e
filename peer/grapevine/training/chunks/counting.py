"""Finds the count of a pass's loss: the number by which it divides, such as that of the tokens without padding.

The last nodes of the autograd graph have it. A compiled loss has no such nodes, so its count is read from the batch instead, with a rule
that reproduces the counts of an eager run. The split check chooses the `LossCounter`, and verifies it. gossip/core/loss_counts.py weights
the gradients.
"""

import math
from collections.abc import Iterable, Sequence
from itertools import product
from typing import Any, Final, NamedTuple

from torch import Tensor

from grapevine.training.moving import tensors_of
from grapevine.training.task import Batch
from grapevine.training.torch_internals import SAVED_OTHER, SAVED_REDUCTION, SAVED_TOTAL_WEIGHT, input_metadata

#: The value of an operator's argument `reduction` that means "mean".
MEAN: Final = 1
#: The nodes that add, scale, copy or guard scalar losses.
ON_SCALARS: Final = (
    *("AddB", "SubB", "Rsub", "Neg", "MulB", "Mean", "ToCopy", "Clone", "Alias", "View", "Squeeze"),
    *("NanToNum", "Where"),
)
#: The values that usually mark padding in masks and in labels.
USUAL_PADDING: Final = (0, -100, -1)
#: The search for the terms of a loss ends after this many nodes.
MAX_NODES: Final = 256

#: The numbers whose product is a count. Tensors are read later, together with the loss, so that a pass synchronizes only once.
type Factors = tuple[Tensor | float, ...]


def divisors_of(loss: Tensor) -> list[Factors]:
    """Return the divisors of each additive term of a loss that has some. Call this before the backward pass, which frees them."""
    found: list[Factors] = []
    pending: list[tuple[Any, int, Factors]] = [(loss.grad_fn, loss.output_nr, ())] if loss.grad_fn else []
    for _ in range(MAX_NODES):
        if not pending:
            break
        node, number, factors = pending.pop()
        name, is_mean = node.name(), getattr(node, SAVED_REDUCTION, None) == MEAN
        if is_mean and name.startswith("NllLoss"):
            found.append((*factors, getattr(node, SAVED_TOTAL_WEIGHT)))
            continue
        inputs = [each for each in node.next_functions if each[0] is not None]
        shapes = [_shape(*each) for each in inputs]
        if name.startswith("DivB") and (divisor := _constant_divisor(node)) is not None:
            source, index = inputs[0]
            pending.append((source, index, (*factors, divisor)))
        elif name.startswith("Sum") or (name.startswith(ON_SCALARS) and not any(shapes)):
            pending += [(each, output, factors) for each, output in reversed(inputs)]
        elif is_mean or name.startswith("Mean"):
            found.append((*factors, math.prod(shapes[0]) // max(math.prod(_shape(node, number)), 1)))
        elif factors and not (found and found[-1] is factors):  # several sums may share their divisor
            found.append(factors)
    return found


def _shape(node: Any, number: int) -> Sequence[int]:
    result = input_metadata(node)[number]
    return (1,) if result.is_nested_tensor else result.shape


def _constant_divisor(node: Any) -> Tensor | float | None:
    """Return the divisor of a division, if it is one number without a gradient."""
    if any(each is not None for each, _ in node.next_functions[1:]):
        return None
    divisor: Tensor | float = getattr(node, SAVED_OTHER)
    return None if isinstance(divisor, Tensor) and divisor.numel() != 1 else divisor


class BatchRule(NamedTuple):
    """Counts the elements of one tensor in a batch.

    Attributes:
        tensor: Its place in `tensors_of(batch)`.
        ignored: The value of the elements that do not count, if there is one.
        shift: How many tokens at the start of each sequence do not count, as in a model that shifts its labels.
    """

    tensor: int
    ignored: float | None
    shift: int

    def apply(self, batch: Batch) -> Tensor | float | None:
        tensors = tensors_of(batch)
        if self.tensor >= len(tensors) or tensors[self.tensor].dim() <= self.shift:
            return None
        counted = tensors[self.tensor][..., self.shift :]
        return counted.numel() if self.ignored is None else (counted != self.ignored).sum()


def find_rule(
    counts: Sequence[tuple[Batch, float]], tensors: Iterable[int], ignored: Iterable[float]
) -> BatchRule | None:
    """Return the first rule that gives these batches their counts, or else the first that gives a fixed multiple of them.

    Args:
        tensors: The candidates for `BatchRule.tensor`.
        ignored: Those for `BatchRule.ignored`, besides `USUAL_PADDING`.
    """
    proportional = None
    for value, tensor, shift in product([*ignored, *USUAL_PADDING, None], tensors, (0, 1)):
        rule = BatchRule(tensor, value, shift)
        pairs = [(float(rule.apply(batch) or 0), count) for batch, count in counts]
        ratio = sum(own for own, _ in pairs) / sum(count for _, count in pairs)
        if ratio and all(are_same_count(own, ratio * count) for own, count in pairs):
            if are_same_count(ratio, 1):
                return rule
            proportional = proportional or rule
    return proportional


def are_same_count(first: float, second: float) -> bool:
    """Return whether two counts are equal, apart from rounding or an epsilon in a divisor."""
    return math.isclose(first, second, rel_tol=1e-4)


class LossCounter(NamedTuple):
    """Finds the count of a task's loss.

    Attributes:
        source: The place of the deciding term in `divisors_of(loss)`, or the rule for a compiled loss.
        counts_samples: Whether the count was the number of samples in the check.
    """

    source: int | BatchRule
    counts_samples: bool

    def factors(self, loss: Tensor, batch: Batch) -> Factors:
        """Return the factors of the count, or none if this pass has computed another kind of loss."""
        if isinstance(self.source, BatchRule):
            count = self.source.apply(batch)
            return () if count is None else (count,)
        terms = divisors_of(loss)
        return terms[self.source] if self.source < len(terms) else ()

    def total(self, factors: Sequence[float], loss: float) -> float | None:
        """Return the count, given the values of its factors and of the loss. It is None if it is unknown."""
        count = abs(math.prod(factors)) if factors else math.nan
        if loss == 0 and count <= 1 and not self.counts_samples:  # the task has kept its divisor above 0
            return 0.0
        return count if math.isfinite(count) else None
