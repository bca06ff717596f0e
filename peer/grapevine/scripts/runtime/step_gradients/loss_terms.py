"""Splits a loss into its additive terms, by reading the last operations of its autograd graph."""

import math
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from grapevine.scripts.system.torch_internals import SAVED_DIM, SAVED_EXPONENT, SAVED_ORD, SAVED_SELF
from grapevine.training.torch_internals import SAVED_OTHER, SAVED_REDUCTION, SAVED_TOTAL_WEIGHT, input_metadata

#: How torch stores whether a loss function returns a mean or a sum.
MEAN, SUM = 1, 2
#: Linear operations that combine several losses, or copy one.
COMBINING: Final = (
    *("AddB", "SubB", "Rsub", "Neg", "Stack", "Cat", "ToCopy", "Squeeze", "Unsqueeze", "View"),
    *("Clone", "Alias", "AsStrided", "NanToNum"),
)
#: The operations of which a penalty on the parameters can consist.
IN_PENALTIES: Final = (
    *(*COMBINING, "MulB", "DivB", "Pow", "Abs", "Sqrt", "ExpB", "LogB", "Log1p", "Reciprocal", "Softplus", "Sigmoid"),
    *("Sum", "Mean", "Norm", "LinalgVectorNorm", "Select", "Unbind", "TBack", "Permute", "Transpose", "MmB", "Clamp"),
)
ASSIGNMENT: Final = "torch::autograd::CopySlices"
#: This many of the last operations of a loss are examined. A loop over samples needs several for each sample.
MAX_OPERATIONS: Final = 4096
BYTE: Final = torch.zeros((), dtype=torch.uint8, device="cpu")

Shape = tuple[int, ...]


class Scalar(NamedTuple):
    """A number by which the script multiplies or divides a term.

    Attributes:
        path: The operations from the loss to this number. They identify it in later steps.
        value: A Python number, or a tensor that is read only at the optimizer step, to avoid a device synchronization.
        is_count: Whether the script has computed it as an integer tensor, like `mask.sum()`. Known after `read`.
    """

    path: str
    value: Any
    is_count: bool = False

    @property
    def scales_whole_loss(self) -> bool:
        return "+" not in self.path

    @property
    def magnitude(self) -> float:
        return abs(float(self.value))

    def read(self) -> Scalar:
        # The graph stores a Python integer as a tensor too, but such a tensor does not promote the type of another one.
        is_count = torch.result_type(self.value, BYTE) in (torch.int32, torch.int64)
        return Scalar(self.path, float(abs(self.value)), is_count)


class Term(NamedTuple):
    """One additive term of a loss. The default is a term about which nothing is known.

    Attributes:
        lengths: The lengths of the dimensions that it reduces.
        are_averaged: For each of these dimensions, whether it is averaged rather than summed.
        count: The number of values that it averages, if the graph has one, such as that of the tokens in a cross entropy.
        path: The operations from the loss to this term. `*` and `/` are scalars, and `+1` is the second operand of an addition.
        operation: The name of the operation at which the walk ended.
        is_opaque: Whether that operation returns one number, but is neither a mean nor a sum.
        is_penalty: Whether it seems to depend only on parameters.
        is_assigned: Whether it was written into a tensor. The graph hides the in-place operations on such an element.
    """

    lengths: Shape = ()
    are_averaged: tuple[bool, ...] = ()
    count: Any = None
    multipliers: tuple[Scalar, ...] = ()
    divisors: tuple[Scalar, ...] = ()
    path: str = ""
    operation: str = ""
    is_opaque: bool = True
    is_penalty: bool = False
    is_assigned: bool = False

    @property
    def form(self) -> tuple[str, int, int, bool]:
        """What the terms from one line of a script have in common."""
        return self.operation, len(self.multipliers), len(self.divisors), any(self.are_averaged)

    def read(self) -> Term:
        """Return the term with Python numbers instead of tensors."""
        return self._replace(
            count=None if self.count is None else float(self.count),
            multipliers=tuple(map(Scalar.read, self.multipliers)),
            divisors=tuple(map(Scalar.read, self.divisors)),
        )

    def multiplied(self, value: Any) -> Term:
        path = f"{self.path}*"
        return self._replace(multipliers=(*self.multipliers, Scalar(path, value)), path=path)

    def divided(self, value: Any) -> Term:
        path = f"{self.path}/"
        return self._replace(divisors=(*self.divisors, Scalar(path, value)), path=path)

    def operand(self, index: int) -> Term:
        return self._replace(path=f"{self.path}+{index}")

    def reduced(self, lengths: Shape, *, is_mean: bool) -> Term:
        lengths = lengths or (1,)
        return self._replace(lengths=self.lengths + lengths, are_averaged=self.are_averaged + (is_mean,) * len(lengths))


def terms_of(loss: Tensor, start: Term) -> Iterator[tuple[Term, list[Any]]]:
    """Yield the additive terms of a loss, each with the autograd nodes that compute the values that it reduces."""
    nodes: list[tuple[Any, Shape, Term]] = [(loss.grad_fn, tuple(loss.shape), start)]
    assignments = set()
    for node, shape, term in nodes:  # this list grows
        if (name := node.name()) == ASSIGNMENT:
            if node in assignments:
                continue
            assignments.add(node)
        inputs = inputs_of(node)
        if len(nodes) > MAX_OPERATIONS:
            yield term, []
        elif inputs and (operands := _linear_operands(node, inputs, term)):
            nodes += operands
        else:
            term = term._replace(operation=name, is_penalty=_is_penalty(node))
            reduction = _last_reduction(node, inputs, term) if inputs else None
            yield reduction or (term._replace(is_opaque=math.prod(shape) == 1), [node])


def _linear_operands(node: Any, inputs: list[tuple[Any, Shape]], term: Term) -> list[tuple[Any, Shape, Term]]:
    """Return the operands with which the walk continues, or nothing if the term ends at this node."""
    name, (first, shape) = node.name(), inputs[0]
    if name.startswith(("Sum", "Nansum")):
        return [(first, shape, term.reduced(reduced_lengths(node, shape), is_mean=False))]
    if name.startswith("Mean"):
        if len(shape) == 1 and first.name().startswith("Stack"):
            return [(first, shape, term.divided(shape[0]))]
        if not shape or first.name().startswith(("Sum", "Mean")):
            return [(first, shape, term.reduced(reduced_lengths(node, shape), is_mean=True))]
        return []
    if shape and any(term.are_averaged) and math.prod(term.lengths) > 1:
        return []
    if name.startswith(("MulB", "DivB")):
        return _scaled_operand(node, inputs, term)
    if name == ASSIGNMENT and len(shape) <= 1:
        term = term._replace(is_assigned=True)
    elif not name.startswith(COMBINING):
        return []
    element = term._replace(lengths=(), are_averaged=()) if name.startswith(("Stack", ASSIGNMENT)) else term
    if len(inputs) == 1:
        return [(first, shape, term if shape else element)]
    return [(each, own, (term if own else element).operand(index)) for index, (each, own) in enumerate(inputs)]


def _scaled_operand(node: Any, inputs: list[tuple[Any, Shape]], term: Term) -> list[tuple[Any, Shape, Term]]:
    """Return the operand of a product or quotient whose other operand is a constant or a learned weight."""
    is_first, is_division = node.next_functions[0][0] is not None, node.name().startswith("DivB")
    if is_learned := len(inputs) == 2:
        weights = [math.prod(shape) == 1 and _is_penalty(each) for each, shape in inputs]
        if sum(weights) != 1:
            return []
        is_first = weights[1]
    if is_division and not is_first:
        return []
    operand, shape = inputs[0 if is_first else -1]
    number = getattr(node, SAVED_OTHER if is_first else SAVED_SELF)
    if is_learned:
        term = term.multiplied(1 / number.detach() if is_division else number.detach().clone())
    elif not isinstance(number, Tensor) or number.numel() == 1:
        term = term.divided(number) if is_division else term.multiplied(number)
    elif not is_division and not operand.name().startswith("Stack") and _are_weights(number, shape):
        return []
    return [(operand, shape, term)]


def _last_reduction(node: Any, inputs: list[tuple[Any, Shape]], term: Term) -> tuple[Term, list[Any]] | None:
    """Return the finished term and its operands if the node is a mean or a sum."""
    name, (first, shape) = node.name(), inputs[0]
    term, operands = term._replace(is_opaque=False), [each for each, _ in inputs]
    reduction = getattr(node, SAVED_REDUCTION, None)
    if reduction == MEAN or name.startswith("Mean"):
        lengths = reduced_lengths(node, shape)
        is_selection = first.name().startswith(("IndexB", "MaskedSelect")) and lengths == shape
        count = getattr(node, SAVED_TOTAL_WEIGHT, math.prod(shape) if is_selection else None)
        return term.reduced(lengths, is_mean=True)._replace(count=count), operands
    if reduction == SUM or getattr(node, SAVED_ORD, None) == 1:
        return term.reduced(reduced_lengths(node, shape), is_mean=False), operands
    if name == "PowBackward0" and getattr(node, SAVED_EXPONENT) == getattr(first, SAVED_ORD, None):  # a squared norm
        ((values, shape),) = inputs_of(first)
        return term.reduced(reduced_lengths(first, shape), is_mean=False), [values]
    if name.startswith("MulB") and len(inputs) == 1 and not any(term.are_averaged):  # by weights that add up to 1
        weights = getattr(node, SAVED_SELF if node.next_functions[0][0] is None else SAVED_OTHER)
        count = int(weights.count_nonzero())
        if math.isclose(count * float(weights.max()), 1, rel_tol=1e-3):
            return term._replace(are_averaged=(True,) * len(term.lengths), count=count), operands
        return term._replace(lengths=(), are_averaged=(), is_opaque=True), operands
    return None


def _are_weights(factors: Tensor, shape: Shape) -> bool:
    """Return whether these factors turn a sum into a mean, because they add up to 1."""
    is_many = factors.dim() == len(shape) and len(factors) > 1 and factors.is_floating_point()
    return is_many and abs(float(factors.sum()) - 1) < 1e-4 and float(factors.max()) < 1


def _is_penalty(root: Any) -> bool:
    """Return whether a node is computed from parameters, and from constants that add no dimension to them."""
    nodes, seen = [root], {root}
    for node in nodes:  # this list grows
        if not node.name().startswith(IN_PENALTIES):
            if isinstance(getattr(node, "variable", None), nn.Parameter):
                continue
            return False
        inputs = inputs_of(node)
        has_constant = len(inputs) < len(node.next_functions)
        if has_constant and (node.name().startswith("MmB") or shape_of(node) != inputs[0][1]):
            return False
        nodes += [each for each, _ in inputs if each not in seen]
        seen.update(each for each, _ in inputs)
    return True


def inputs_of(node: Any) -> list[tuple[Any, Shape]]:
    """Return the nodes and shapes of the operands that need gradients."""
    return [(each, shape_of(each, number)) for each, number in node.next_functions if each is not None]


def shape_of(node: Any, number: int = 0) -> Shape:
    """Return the shape of an operation's result. That of a nested tensor is empty."""
    result = input_metadata(node)[number]
    return () if result.is_nested_tensor else tuple(result.shape)


def reduced_lengths(node: Any, shape: Shape) -> Shape:
    """Return the lengths of the dimensions along which a node works, given the shape of its operand."""
    dims = getattr(node, SAVED_DIM, None)
    dims = (dims,) if isinstance(dims, int) else dims
    # torch returns a negative dimension as an unsigned number.
    return tuple(shape[dim - 2**64 if dim >= 2**63 else dim] for dim in dims) if dims and shape else shape
