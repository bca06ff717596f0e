"""Combines the gradients of a batch's parts, when the loss is a mean over something else than samples, such as unpadded tokens.

The count of a loss is the number by which it divides. A part with b samples has b times the gradient of its own loss. In the batch, it
has the weight of its count. A count of None means that it is unknown, and the samples then count equally.
"""

import math
from typing import NamedTuple


class Combination(NamedTuple):
    """The factors of two parts in the gradient sum, or the loss sum, of all their samples, and the count of that loss."""

    first: float
    second: float
    loss_count: float | None


def combine(samples: int, count: float | None, more_samples: int, more_count: float | None) -> Combination:
    """Return how a part adds to an earlier one. The factors are exactly 1 if both have the same count per sample."""
    if not samples:
        return Combination(1.0, 1.0, more_count)
    if count is None or more_count is None:
        return Combination(1.0, 1.0, None)
    if math.isclose(count * more_samples, more_count * samples):
        return Combination(1.0, 1.0, count + more_count)
    per_count = (samples + more_samples) / (count + more_count)
    return Combination(per_count * count / samples, per_count * more_count / more_samples, count + more_count)
