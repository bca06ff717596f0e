"""Gradient accumulation with a weight for each slot of a vector. A slot is the gradient of one parameter, or the change of all buffers."""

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
    """Accumulates the weighted mean of a peer's gradients.

    Args:
        memory: The vector in which to accumulate. By default, a new one.

    Attributes:
        sizes: The number of elements in each slot.
    """

    def __init__(self, sizes: Sequence[int], memory: Tensor | None = None) -> None:
        self.sizes = sizes
        self._memory = _zeros(sum(sizes)) if memory is None else memory
        self._means = self._memory.split_with_sizes(sizes)
        self._weights = [0.0] * len(sizes)
        self._present = [False] * len(sizes)

    @property
    def is_empty(self) -> bool:
        return not any(self._weights)

    def add(self, slot: int, values: Tensor, weight: float, *, is_present: bool) -> None:
        """Add values to the mean of a slot."""
        if self._weights[slot]:
            self._means[slot].lerp_(values, weight / (self._weights[slot] + weight))
        else:
            self._means[slot].copy_(values)
        self._present[slot] = is_present or bool(self._weights[slot] and self._present[slot])
        self._weights[slot] += weight

    def take(self, slots: list[int], out: Tensor | None = None) -> SlotGradients:
        """Remove these slots, and return their means. The values are written to `out` if it is given."""
        values = _zeros(sum(self.sizes[slot] for slot in slots)) if out is None else out
        for slot, part in zip(slots, self.parts(slots, values), strict=True):
            if self._weights[slot]:
                part.copy_(self._means[slot])
            elif out is not None:
                part.zero_()
        return self._remove(slots, values)

    def swap(self, memory: Tensor) -> SlotGradients:
        """Remove all slots, and return their means without a copy. Later gradients accumulate in `memory`."""
        for mean, weight in zip(self._means, self._weights, strict=True):
            if not weight:
                mean.zero_()
        values, self._memory, self._means = self._memory, memory, memory.split_with_sizes(self.sizes)
        return self._remove([*range(len(self.sizes))], values)

    def _remove(self, slots: list[int], values: Tensor) -> SlotGradients:
        weights = [self._weights[slot] for slot in slots]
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
