"""Gradient accumulation with a weight for each slot of a vector. A slot is the gradient of one parameter, or the change of all buffers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

#: The flag of a gradient slot whose optimizer takes a step: whether its gradient is absent or present.
ABSENT, PRESENT = 1.0, 2.0


class SlotGradients(NamedTuple):
    """The mean gradients of selected slots.

    Attributes:
        slots: The indices of the slots.
        values: Their concatenated values.
        weights: The accumulated weight of each slot.
        present: For each slot, 1 if it has a gradient and 0 otherwise.
    """

    slots: list[int]
    values: Tensor
    weights: Tensor
    present: Tensor


class AccumulatedGradients:
    """Accumulates a weighted sum of a peer's gradients.

    Attributes:
        sizes: The number of elements in each slot.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self.sizes = sizes
        self._sums = _zeros(sum(sizes)).split_with_sizes(sizes)
        self._weights = [0.0] * len(sizes)
        self._present = [False] * len(sizes)

    def add(self, slot: int, values: Tensor, weight: float, *, is_present: bool) -> None:
        """Add `weight * values` to a slot."""
        if self._weights[slot]:
            self._sums[slot].add_(values, alpha=weight)
        else:
            torch.mul(values, weight, out=self._sums[slot])
        self._present[slot] = is_present or bool(self._weights[slot] and self._present[slot])
        self._weights[slot] += weight

    def take(self, slots: list[int], out: Tensor | None = None) -> SlotGradients:
        """Remove these slots, and return their means. The values are written to `out` if it is given."""
        weights = [self._weights[slot] for slot in slots]
        values = _zeros(sum(self.sizes[slot] for slot in slots)) if out is None else out
        for slot, part, weight in zip(slots, self.parts(slots, values), weights, strict=True):
            if weight:
                torch.div(self._sums[slot], weight, out=part)
            elif out is not None:
                part.zero_()
        present = [float(bool(self._weights[slot]) and self._present[slot]) for slot in slots]
        self.clear(slots)
        return SlotGradients(slots, values, values.new_tensor(weights), values.new_tensor(present))

    def put_back(self, taken: SlotGradients) -> None:
        """Undo `take`, keeping anything that was accumulated since."""
        parts = self.parts(taken.slots, taken.values)
        for slot, part, weight, present in zip(taken.slots, parts, taken.weights, taken.present, strict=True):
            self.add(slot, part, float(weight), is_present=bool(present))

    def clear(self, slots: Sequence[int] | None = None) -> None:
        """Reset the given slots, or all slots by default."""
        if slots is None:
            slots = range(len(self.sizes))
        for slot in slots:
            self._weights[slot] = 0.0

    def parts(self, slots: Sequence[int], values: Tensor) -> Sequence[Tensor]:
        """Split concatenated values into one view for each slot."""
        return values.split_with_sizes([self.sizes[slot] for slot in slots])


def _zeros(size: int) -> Tensor:
    return torch.zeros(size, dtype=torch.float32, device="cpu")  # a script can change both defaults
