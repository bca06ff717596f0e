"""Splits a loss into its additive terms, by reading the last operations of its autograd graph."""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple

from torch import Tensor

from grapevine.system.torch_internals import (
    SAVED_DIM,
    SAVED_OTHER,
    SAVED_REDUCTION,
    SAVED_SELF,
    SAVED_TOTAL_WEIGHT,
    input_metadata,
)

#: How torch stores whether a loss function returns a mean or a sum.
MEAN, SUM = 1, 2
#: Operations that combine several losses, or change the shape of one.
COMBINING: Final = ("AddB", "SubB", "Rsub", "Neg", "Stack", "Cat", "ToCopy", "Squeeze", "Unsqueeze", "View")
#: This many of the last operations of a loss are examined.
MAX_OPERATIONS: Final = 300


class Scalar(NamedTuple):
    """A number by which the script multiplies or divides a term.

    Attributes:
        path: The operations from the loss to this number. They identify it in later steps.
        value: A Python number, or a tensor that is read only at the optimizer step, to avoid a device synchronization.
    """

    path: str
    value: Any

    @property
    def scales_whole_loss(self) -> bool:
        return "+" not in self.path


class Term(NamedTuple):
    """One additive term of a loss.

    Attributes:
        shape: The shape of the tensor that the term sums. None if it is a mean, or unknown.
        count: The number of values that it averages. None means one for each sample.
        path: The operations from the loss to this term. `*` and `/` are scalars, and `+1` is the second operand of an addition.
    """

    shape: tuple[int, ...] | None = None
    count: Any = None
    multipliers: tuple[Scalar, ...] = ()
    divisors: tuple[Scalar, ...] = ()
    path: str = ""

    def multiplied(self, value: Any) -> Term:
        path = f"{self.path}*"
        return self._replace(multipliers=(*self.multipliers, Scalar(path, value)), path=path)

    def divided(self, value: Any) -> Term:
        path = f"{self.path}/"
        return self._replace(divisors=(*self.divisors, Scalar(path, value)), path=path)

    def operand(self, index: int) -> Term:
        return self._replace(path=f"{self.path}+{index}")


def terms_of(loss: Tensor) -> list[Term]:
    """Split a loss into its additive terms by walking its autograd graph."""
    found = []
    nodes: list[tuple[Any, Term]] = [(loss.grad_fn, Term())]
    for node, term in nodes:  # this list grows
        name, inputs = node.name(), _inputs(node)
        reduction = getattr(node, SAVED_REDUCTION, None)
        if len(nodes) > MAX_OPERATIONS or not inputs:
            found.append(term)
        elif reduction == SUM:
            found.append(term._replace(shape=_input_shape(node)))
        elif name.startswith("Sum"):
            nodes.append((inputs[0], term._replace(shape=term.shape or _input_shape(node))))
        elif name.startswith("Mean") and not _input_shape(node):
            nodes.append((inputs[0], term))
        elif name.startswith("Mean") and inputs[0].name().startswith("Stack"):
            nodes.append((inputs[0], term.divided(math.prod(_input_shape(node)))))
        elif reduction == MEAN or (name.startswith("Mean") and 0 in getattr(node, SAVED_DIM, [0])):
            is_selection = inputs[0].name().startswith(("IndexB", "MaskedSelect"))
            count = getattr(node, SAVED_TOTAL_WEIGHT, math.prod(_input_shape(node)) if is_selection else None)
            found.append(term._replace(shape=None, count=count))
        elif name.startswith(("MulB", "DivB")) and len(inputs) == 1:
            is_first = node.next_functions[0][0] is not None
            number = getattr(node, SAVED_OTHER if is_first else SAVED_SELF)
            if name.startswith("DivB") and not is_first:
                found.append(term)
            elif name.startswith("MulB") and _are_weights(number) and not inputs[0].name().startswith("Stack"):
                found.append(term._replace(shape=None))
            elif isinstance(number, Tensor) and number.numel() != 1:
                nodes.append((inputs[0], term))
            elif name.startswith("DivB"):
                nodes.append((inputs[0], term.divided(number)))
            else:
                nodes.append((inputs[0], term.multiplied(number)))
        elif name.startswith(COMBINING):
            nodes += [(each, term.operand(index) if len(inputs) > 1 else term) for index, each in enumerate(inputs)]
        else:
            found.append(term)
    return found


def _are_weights(factors: Any) -> bool:
    """Return whether these factors turn a sum into a mean, because they add up to 1."""
    is_many = isinstance(factors, Tensor) and factors.dim() > 0 and len(factors) > 1
    return is_many and abs(float(factors.detach().sum()) - 1) < 1e-4 and float(factors.detach().max()) < 1


def _inputs(node: Any) -> list[Any]:
    return [each for each, _ in node.next_functions if each is not None]


def _input_shape(node: Any) -> tuple[int, ...]:
    return next(tuple(input_metadata(each)[number].shape) for each, number in node.next_functions if each is not None)


def shapes_in(loss: Tensor) -> list[list[int]]:
    """Return the shapes of the last tensors from which a loss was computed."""
    nodes: list[Any] = [loss.grad_fn]
    for node in nodes:  # this list grows
        if len(nodes) < MAX_OPERATIONS:
            nodes += [each for each in _inputs(node) if each not in nodes]
    return [each.shape for node in nodes for each in input_metadata(node)[:1] if not each.is_nested_tensor]
