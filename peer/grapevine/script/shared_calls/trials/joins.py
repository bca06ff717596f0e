"""Finds out how the results of two pieces of a batch give those of the whole batch, and with which error."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.script.shared_calls.profile.recipe import Join
from grapevine.script.shared_calls.tensors.rows import take_rows
from grapevine.script.shared_calls.trials.rounding import error_of

#: Results with a smaller relative error are equal.
EQUAL: Final = 1e-5


def weight_of(join: Join, share: float, fraction: float) -> float:
    """Return the weight of a shard's result. share: its weight in a mean. fraction: of the rows."""
    if join == "mean":
        return share
    return fraction if join == "same" else 1.0


class Pieces(NamedTuple):
    """rows: of each piece. shares: their weights in a mean; None if these are unknown."""

    rows: Sequence[range]
    shares: Sequence[float] | None

    def error(self, join: Join, whole: Tensor, parts: Sequence[Tensor]) -> float:
        """Return the relative error of one result if its parts are joined in this way."""
        if any(part.dim() != whole.dim() or part.dtype != whole.dtype for part in parts):
            return math.inf
        if isinstance(join, int):
            size = self.rows[-1].stop
            if whole.dim() <= join or whole.shape[join] % size:
                return math.inf
            pairs = zip(parts, self.rows, strict=True)
            return max(error_of(part, take_rows(whole, join, rows, size)) for part, rows in pairs)
        if join == "same" or any(part.shape != whole.shape for part in parts):
            return 0.0 if all(torch.equal(part, whole) for part in parts) else math.inf
        weights = self.shares if whole.is_floating_point() else None
        if join == "sum":
            weights = [1] * len(parts)
        if weights is None or whole.dtype is torch.bool:
            return math.inf
        # The mean of a shard without tokens is NaN.
        terms = [weight * part for weight, part in zip(weights, parts, strict=True) if weight]
        scale = sum(float(each.abs().float().norm()) for each in terms)
        return error_of(sum(terms, torch.zeros_like(whole)), whole, scale)

    def best_join(self, whole: Tensor, parts: Sequence[Tensor]) -> Join:
        joins = possible_joins(whole, parts)
        return min(joins, key=lambda join: max(self.error(join, whole, parts), EQUAL)) if joins[1:] else joins[0]


def possible_joins(whole: Tensor, parts: Sequence[Tensor]) -> list[Join]:
    """Return the joins that fit the shapes, the most likely one first."""
    sizes = (enumerate(zip(part.shape, whole.shape, strict=False)) for part in parts)
    if dims := [dim for each in sizes for dim, (a, b) in each if a != b]:
        return [min(dims)]
    # A scalar that is equal for both shards can still be an accuracy, and averaging is correct for a constant too.
    return ["mean", "same", "sum"] if not whole.dim() and whole.any() else ["same", "sum", "mean"]


def is_telling(result: Tensor, join: Join) -> bool:
    """Return whether a result would have shown that rows depend on each other."""
    if isinstance(join, int):
        return bool(result.numel()) and not torch.equal(result, result.narrow(join, 0, 1).expand_as(result))
    return join != "same"
