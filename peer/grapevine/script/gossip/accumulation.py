"""Gradient accumulation for a large site that makes its own steps."""

from __future__ import annotations

from weakref import WeakKeyDictionary

from torch import Tensor

from grapevine.script.step_gradients.gradient_vector import GradientVector


class Accumulation:
    def __init__(self) -> None:
        self._sums: WeakKeyDictionary[GradientVector, tuple[Tensor, float, int]] = WeakKeyDictionary()

    def add(self, gradient: GradientVector, weight: float, present: int) -> None:
        """present: as in `Contribution`."""
        if (before := self._sums.get(gradient)) is None:
            self._sums[gradient] = gradient.flat * weight, weight, present
        else:
            self._sums[gradient] = before[0].add_(gradient.flat, alpha=weight), before[1] + weight, before[2] | present

    def take(self, gradient: GradientVector) -> tuple[float, int]:
        """Replace a gradient by the mean of all that were added. Return their weight, and which are present."""
        total, weight, present = self._sums.pop(gradient)
        gradient.flat.copy_(total.div_(weight or 1.0))
        return weight, present
