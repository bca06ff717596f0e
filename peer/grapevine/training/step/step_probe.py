"""Tries whether an optimizer's step begins at the parameters, or at a copy that the mixing does not reach.

The updates alone can't show that: with different data, a healthy step also points against the mixing. So a probe shrinks a few weights
when the gradient exists, looks whether the step has kept that change, and removes it. Shrinking stays inside a clipping or a norm limit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

#: A probe changes the largest of the first `WINDOW` elements, in this many parameters.
NUM_PARAMETERS, WINDOW = 8, 4096
#: The fractions by which they shrink. They differ, so that no regular update can look like the return of all of them.
FRACTIONS: Final = (0.4, 0.9, 0.4, 0.9)
#: An element has returned if it has kept less than this fraction of its change.
KEPT: Final = 0.3


class _Change(NamedTuple):
    parameter: Tensor
    elements: tuple[Tensor, ...]
    before: Tensor
    amount: Tensor


class StepProbe:
    """Changes the weights until `remove`.

    Args:
        tensors_of: Returns the plain tensor of a parameter, followed by its known copies.
        turn: Probes with consecutive numbers give each element another fraction.
    """

    @torch.no_grad()
    def __init__(
        self, parameters: Sequence[Tensor], tensors_of: Callable[[Tensor], Sequence[Tensor]], turn: int
    ) -> None:
        self._tensors_of, self._changes = tensors_of, list[_Change]()
        usable = [each for each in parameters if each.is_floating_point() and each.dim()]
        usable = [each for each in usable if each.grad is not None] or usable
        for parameter in sorted(usable, key=Tensor.numel, reverse=True)[:NUM_PARAMETERS]:
            if count := min((weights := tensors_of(parameter)[0]).numel(), len(FRACTIONS)):
                largest = weights.reshape(-1)[:WINDOW].abs().topk(count).indices
                elements = torch.unravel_index(largest, weights.shape)
                before = weights[elements].to(torch.promote_types(weights.dtype, torch.float32))
                shrunk = before * (1 - before.new_tensor(FRACTIONS).roll(turn)[:count])
                self._changes.append(_Change(parameter, elements, before, shrunk.to(weights.dtype) - before))
        self._add(1)

    def _add(self, sign: int) -> None:
        for parameter, elements, _, amount in self._changes:
            for tensor in self._tensors_of(parameter):
                places = tuple(each.to(tensor.device) for each in elements)
                tensor[places] = (tensor[places] + sign * amount.to(tensor.device)).to(tensor.dtype)

    @torch.no_grad()
    def count(self) -> tuple[int, int]:
        """Return how many elements have returned to their former values, and how many were changed."""
        num_returned = num_changed = 0
        for parameter, elements, before, amount in self._changes:
            distance = (self._tensors_of(parameter)[0][elements] - before).abs()
            num_returned += int((distance < KEPT * amount.abs()).sum())
            num_changed += int(amount.count_nonzero())
        return num_returned, num_changed

    @torch.no_grad()
    def remove(self) -> None:
        self._add(-1)


def is_taken_back(counts: Sequence[tuple[int, int]]) -> bool:
    """Return the verdict from the `count` of all shards."""
    num_returned, num_changed = map(sum, zip(*counts, strict=True))
    return num_changed >= len(FRACTIONS) and num_returned >= 0.75 * num_changed
