"""Mirrors between the flat vector, which is finite and float32, and those tensors of a model that can't be views of it."""

from typing import Final

import torch
from torch import Tensor

#: An element with a smaller weight counts as unset, because the division would amplify the errors of compression.
MIN_WEIGHT: Final = 0.01


class Mirror:
    """A tensor with other strides or lower precision. The vector has its float32 master copy, so small updates are not lost to rounding.

    Args:
        tensor: The memory that the model uses.
        stored: The representation in the vector.
    """

    def __init__(self, tensor: Tensor, stored: Tensor) -> None:
        self._tensor, self._stored = tensor, stored

    def load(self) -> None:
        """Set the model's tensor from the vector."""
        self._tensor.copy_(self._stored)

    def store(self) -> None:
        """Add the change of the model's tensor since `load` to the vector."""
        self._stored.add_(self._tensor.float() - self._stored.to(self._tensor.dtype))


class WrittenMirror(Mirror):
    """A trainable parameter that the forward pass also writes to, for example to clamp it.

    Its value is `stored + offset`. The offset collects the writes, and is exchanged like a buffer. So peers that all-reduce their gradients
    keep one model, even if the writes depend on their samples. The optimizer moves the offset into the parameter before each step.
    """

    def __init__(self, tensor: Tensor, stored: Tensor, offset: Tensor) -> None:
        super().__init__(tensor, stored)
        self._offset = offset

    def load(self) -> None:
        self._tensor.copy_(self._stored + self._offset)

    def store(self) -> None:
        self._offset.add_(self._tensor.float() - (self._stored + self._offset).to(self._tensor.dtype))


class NonFiniteMirror(Mirror):
    """A buffer with infinite or NaN initial values, such as an attention mask or the range of an observer.

    The vector has the pair (w * value, w) for each element, as in push-sum. The weight w is 0 while the element has its non-finite initial
    value, and becomes 1 when the model sets it. So both a mean and a sum over peers give the mean of the values that are set.
    """

    def __init__(self, tensor: Tensor, stored: Tensor, initial: Tensor) -> None:
        super().__init__(tensor, stored)
        self._initial = initial.to(tensor.device)

    @staticmethod
    def encode(initial: Tensor) -> Tensor:
        is_set = initial.isfinite()
        return torch.stack([initial.where(is_set, 0.0), is_set.float()])

    def load(self) -> None:
        product, weight = self._stored
        self._tensor.copy_(torch.where(weight > MIN_WEIGHT, product / weight, self._initial))

    def store(self) -> None:
        product, weight = self._stored
        value, was_set = self._tensor.float(), weight > MIN_WEIGHT
        is_new = value.isfinite() & ~was_set
        change = weight * (value - (product / weight).to(self._tensor.dtype))
        product.copy_(torch.where(is_new, value, product + change.where(was_set, 0.0)))
        weight.masked_fill_(is_new, 1.0)
