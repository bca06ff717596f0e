"""Mirrors between the flat vector, which is finite and float32, and those tensors of a model that can't be views of it."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

#: An element with a smaller weight counts as unset, because the division would amplify the errors of compression.
MIN_WEIGHT: Final = 0.01


class Mirror:
    """A tensor of lower precision. The vector has its float32 master copy, in which small updates are not lost to rounding.

    Attributes:
        stored: The representation in the vector.
    """

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        self.stored = tensor.detach().float()

    def load(self) -> None:
        """Set the model's tensor from the vector."""
        self._tensor.detach().copy_(self.stored)

    def store(self) -> None:
        """Add the change of the model's tensor since `load` to the vector."""
        self.stored.add_(self._tensor.detach().float() - self.stored.to(self._tensor.dtype))


class NonFiniteMirror(Mirror):
    """A buffer with infinite or NaN initial values, such as an attention mask or the range of an observer.

    The vector has the pair (w * value, w) for each element, as in push-sum. The weight w is 0 while the element has its non-finite initial
    value, and becomes 1 when the model sets it. So both a mean and a sum over peers give the mean of the values that are set.
    """

    def __init__(self, tensor: Tensor) -> None:
        super().__init__(tensor)
        self._initial = self.stored.clone()
        is_set = self._initial.isfinite()
        self.stored = torch.stack([self._initial.where(is_set, 0.0), is_set.float()])

    def load(self) -> None:
        product, weight = self.stored
        self._tensor.detach().copy_(torch.where(weight > MIN_WEIGHT, product / weight, self._initial))

    def store(self) -> None:
        product, weight = self.stored
        value, was_set = self._tensor.detach().float(), weight > MIN_WEIGHT
        is_new = value.isfinite() & ~was_set
        change = weight * (value - (product / weight).to(self._tensor.dtype))
        product.copy_(torch.where(is_new, value, product + change.where(was_set, 0.0)))
        weight.masked_fill_(is_new, 1.0)
