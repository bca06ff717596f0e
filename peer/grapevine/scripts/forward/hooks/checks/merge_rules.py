"""Finds the rule that merges the outputs of shards into the full-batch output: concatenate, sum, average, or take any one of them."""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.checks.rounding import error_of
from grapevine.scripts.forward.hooks.profile.sharding_spec import MergeRule
from grapevine.scripts.forward.hooks.tensors.rows import slice_samples

#: Results with a smaller relative error are equal.
EQUAL: Final = 1e-5


def weight_of(merge_rule: MergeRule, share: float, fraction: float) -> float:
    """Return the weight of a shard's output in the merged output.

    Args:
        merge_rule: The merge rule.
        share: The shard's weight in a mean, such as its fraction of the tokens.
        fraction: Its fraction of the samples.
    """
    if merge_rule == "mean":
        return share
    return fraction if merge_rule == "same" else 1.0


class ShardSplit(NamedTuple):
    """A split of a batch into shards.

    Attributes:
        rows: The sample range of each shard.
        shares: The weight of each shard in a mean, or None if the weights are unknown.
    """

    rows: Sequence[range]
    shares: Sequence[float] | None

    def error(self, merge_rule: MergeRule, whole: Tensor, parts: Sequence[Tensor]) -> float:
        """Return the relative error of merging `parts` with this rule, compared with `whole`. It is infinite if the rule does not apply."""
        if any(part.dim() != whole.dim() or part.dtype != whole.dtype for part in parts):
            return math.inf
        if isinstance(merge_rule, int):
            size = self.rows[-1].stop
            if whole.dim() <= merge_rule or whole.shape[merge_rule] % size:
                return math.inf
            pairs = zip(parts, self.rows, strict=True)
            return max(error_of(part, slice_samples(whole, merge_rule, rows, size)) for part, rows in pairs)
        if merge_rule == "same" or any(part.shape != whole.shape for part in parts):
            return 0.0 if all(torch.equal(part, whole) for part in parts) else math.inf
        weights = self.shares if whole.is_floating_point() else None
        if merge_rule == "sum":
            weights = [1] * len(parts)
        if weights is None or whole.dtype is torch.bool:
            return math.inf
        # The mean of a shard without tokens is NaN.
        terms = [weight * part for weight, part in zip(weights, parts, strict=True) if weight]
        scale = sum(float(each.abs().float().norm()) for each in terms)
        return error_of(sum(terms, torch.zeros_like(whole)), whole, scale)

    def best_merge_rule(self, whole: Tensor, parts: Sequence[Tensor]) -> MergeRule:
        """Return the merge rule with the smallest error. In a tie, the more likely rule wins."""
        merge_rules = possible_merge_rules(whole, parts)
        return (
            min(merge_rules, key=lambda merge_rule: max(self.error(merge_rule, whole, parts), EQUAL))
            if merge_rules[1:]
            else merge_rules[0]
        )


def possible_merge_rules(whole: Tensor, parts: Sequence[Tensor]) -> list[MergeRule]:
    """Return the merge rules that fit the shapes, the most likely one first."""
    sizes = (enumerate(zip(part.shape, whole.shape, strict=False)) for part in parts)
    if dims := [dim for each in sizes for dim, (a, b) in each if a != b]:
        return [min(dims)]
    # A scalar that is equal for both shards can still be an accuracy, and averaging is correct for a constant too.
    return ["mean", "same", "sum"] if not whole.dim() and whole.any() else ["same", "sum", "mean"]


def varies_with_samples(result: Tensor, merge_rule: MergeRule) -> bool:
    """Return whether an output varies with the samples, so that it could reveal a dependency between them."""
    if isinstance(merge_rule, int):
        return bool(result.numel()) and not torch.equal(result, result.narrow(merge_rule, 0, 1).expand_as(result))
    return merge_rule != "same"
