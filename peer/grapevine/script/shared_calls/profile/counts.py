"""Finds out with which weights the means of the shards give the mean of a batch.

A mean over tokens looks like a mean over rows as long as no row has padding. So a trial keeps every way to count that explains the
numbers by which the call has divided. A call is only divided while all these ways agree about its batch."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import torch
from torch import Tensor

#: Values that often mark padding.
PADDING: Final = (-100, -1, 0)


class Count(NamedTuple):
    """A way to count in a row: the elements of an argument that differ from a value, from a column on. Argument -1: each row once."""

    argument: int = -1
    value: int = 0
    first_column: int = 0

    def of(self, leaves: Sequence[Any], cuts: Mapping[int, int]) -> Tensor:
        """Return the count of each row [rows]."""
        if self.argument < 0:
            argument, dim = next(iter(cuts.items()))
            return torch.ones(leaves[argument].shape[dim], dtype=torch.float64, device="cpu")
        counted = (leaves[self.argument].as_subclass(Tensor) != self.value).movedim(cuts[self.argument], 0)
        counted = counted[:, self.first_column :] if self.first_column else counted
        rows: Tensor = counted.reshape(len(counted), -1).sum(1).cpu().double()
        return rows


#: For each number by which a call divides, by its place among them: the ways to count that explain it.
Counts: TypeAlias = Mapping[int, frozenset[Count]]


def explain(
    leaves: Sequence[Any],
    cuts: Mapping[int, int],
    split: int,
    denominators: Sequence[Sequence[float]],
    compared: Collection[int],
) -> Counts | None:
    """Return the ways to count that fit a trial. None: there is a denominator that none explains.

    leaves: the arguments of the trial. split: the number of rows of its first piece. denominators: of the whole call and of both pieces."""
    if len({len(each) for each in denominators}) > 1:
        return None
    ways = [Count()]
    for argument in cuts:
        leaf = leaves[argument]
        values = (
            {*PADDING, *compared}
            if not leaf.is_floating_point()
            else {0}
            if bool(((leaf == 0) | (leaf == 1)).all())
            else ()
        )
        ways += [Count(argument, value, first) for value in values for first in range(min(leaf.dim(), 2))]
    counted = {way: way.of(leaves, cuts) for way in ways}
    found = {}
    for place, (whole, first, second) in enumerate(zip(*denominators, strict=True)):
        if whole == first == second:
            continue
        found[place] = frozenset(
            way
            for way, rows in counted.items()
            if rows.sum()
            and math.isclose(first * float(rows.sum()), whole * float(rows[:split].sum()), rel_tol=1e-5)
            and math.isclose(second * float(rows.sum()), whole * float(rows[split:].sum()), rel_tol=1e-5)
        )
    return found if all(found.values()) else None


def narrow(old: Counts, new: Counts) -> Counts | None:
    """Return the ways that fit two trials. None: there are none."""
    both = {place: ways & old.get(place, ways) for place, ways in new.items()}
    return {**old, **both} if all(both.values()) else None


def weights_of(counts: Counts, leaves: Sequence[Any], cuts: Mapping[int, int]) -> tuple[Tensor, Tensor]:
    """Return (the weight of each row in a mean [rows], by how much the ways to count disagree about it [rows])."""
    ways = sorted(frozenset().union(*counts.values())) or [Count()]
    counted = torch.stack([way.of(leaves, cuts) for way in ways])
    weights = counted / counted.sum(1, keepdim=True).clamp(min=1)
    # Where all rows count the same for one way, the rows that stand out for another one tell them apart.
    relative = counted / counted.amax(1, keepdim=True).clamp(min=1)
    return weights[0], relative.amax(0) - relative.amin(0) + (counted.sum(1) == 0).any()
