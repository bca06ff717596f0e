"""Infers how to weight the means of the shards, such as their losses, to obtain the mean of the full batch.

A model may average over samples or over non-padding tokens, and both look the same on a batch without padding. The shardability check
therefore keeps every counting rule that explains the denominators which it observed. A forward pass is sharded only if all remaining
rules give the same weights for its batch.

In this module, `leaves` are the flattened arguments of a forward pass, and `batch_dims` maps the index of each batched argument to its
batch dimension.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

#: Values that often mark padding.
PADDING: Final = (-100, -1, 0)


class CountingRule(NamedTuple):
    """A rule for how much each sample adds to the denominator of a mean, such as "the labels that are not -100".

    Attributes:
        argument: The index of the argument whose elements are counted, or -1 to count each sample once.
        value: The padding value, which is not counted.
        first_column: The first counted column. It is 1 for labels that the model shifts.
    """

    argument: int = -1
    value: int = 0
    first_column: int = 0

    def of(self, leaves: Sequence[Any], batch_dims: Mapping[int, int]) -> Tensor:
        """Return the count of each sample, with shape [batch size]."""
        if self.argument < 0:
            argument, dim = next(iter(batch_dims.items()))
            return torch.ones(leaves[argument].shape[dim], dtype=torch.float64, device="cpu")
        counted = (leaves[self.argument].as_subclass(Tensor) != self.value).movedim(batch_dims[self.argument], 0)
        counted = counted[:, self.first_column :] if self.first_column else counted
        rows: Tensor = counted.reshape(len(counted), -1).sum(1).cpu().double()
        return rows


#: Maps the index of each denominator in a forward pass to the counting rules that explain it.
type CountingRules = Mapping[int, frozenset[CountingRule]]


def explain(
    leaves: Sequence[Any],
    batch_dims: Mapping[int, int],
    split: int,
    denominators: Sequence[Sequence[float]],
    compared: Collection[int],
) -> CountingRules | None:
    """Return the counting rules that fit a shardability check, or None if no rule explains one of the denominators.

    Args:
        leaves: The flattened arguments of the check.
        batch_dims: The batch dimension of each batched argument.
        split: The number of samples in the first of the two shards.
        denominators: The denominators observed with the full batch, the first shard and the second shard.
        compared: Values that the model used in comparisons, and that may therefore mark padding.
    """
    if len({len(each) for each in denominators}) > 1:
        return None
    rules = [CountingRule()]
    for argument in batch_dims:
        leaf = leaves[argument]
        if not leaf.is_floating_point():
            values = {*PADDING, *compared}
        elif bool(((leaf == 0) | (leaf == 1)).all()):  # a mask
            values = {0}
        else:
            continue
        rules += [CountingRule(argument, value, first) for value in values for first in range(min(leaf.dim(), 2))]
    counted = {rule: rule.of(leaves, batch_dims) for rule in rules}
    found = {}
    for index, (full, first, second) in enumerate(zip(*denominators, strict=True)):
        if full == first == second:
            continue
        found[index] = frozenset(
            rule
            for rule, rows in counted.items()
            if rows.sum()
            and math.isclose(first * float(rows.sum()), full * float(rows[:split].sum()), rel_tol=1e-5)
            and math.isclose(second * float(rows.sum()), full * float(rows[split:].sum()), rel_tol=1e-5)
        )
    return found if all(found.values()) else None


def narrow(old: CountingRules, new: CountingRules) -> CountingRules | None:
    """Return the counting rules that fit both checks, or None if no rule remains for one of the denominators."""
    both = {index: rules & old.get(index, rules) for index, rules in new.items()}
    return {**old, **both} if all(both.values()) else None


def weights_of(counts: CountingRules, leaves: Sequence[Any], batch_dims: Mapping[int, int]) -> tuple[Tensor, Tensor]:
    """Return the weight of each sample in a mean, and how much the counting rules disagree about it. Both have shape [batch size]."""
    rules = sorted(frozenset().union(*counts.values())) or [CountingRule()]
    counted = torch.stack([rule.of(leaves, batch_dims) for rule in rules])
    weights = counted / counted.sum(1, keepdim=True).clamp(min=1)
    # If one rule counts all samples equally, the samples that are outliers under another rule distinguish the two.
    relative = counted / counted.amax(1, keepdim=True).clamp(min=1)
    return weights[0], relative.amax(0) - relative.amin(0) + (counted.sum(1) == 0).any()
