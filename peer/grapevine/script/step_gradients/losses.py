"""Observes the losses from which a script computes its gradients.

A peer computes the loss of its shard. The final operations of the loss determine the shard's weight: a mean over samples is weighted by
samples, a mean over tokens by tokens, and sums are added. A mean times the batch size, as in YOLO, is a sum.

After the optimizer step, the loss value is replaced by that of the global batch. Most scripts therefore print the same loss as on a single
machine, and all peers see the same value.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from grapevine.script.patching import Method, patched
from grapevine.system.torch_internals import (
    NOT_INLINED,
    SAVED_DIM,
    SAVED_OTHER,
    SAVED_REDUCTION,
    SAVED_SELF,
    SAVED_TOTAL_WEIGHT,
    backward_pass_id,
    input_metadata,
    is_view,
)

#: How torch stores whether a loss function returns a mean or a sum.
MEAN, SUM = 1, 2
#: Operations that combine several losses, or change the shape of one.
COMBINING: Final = ("AddB", "SubB", "Rsub", "Neg", "Stack", "Cat", "ToCopy", "Squeeze", "Unsqueeze", "View")
#: This many of the last operations of a loss are examined.
MAX_OPERATIONS: Final = 300
#: The shapes in a loss are compared for this many full batch sizes, and as many shard sizes.
MAX_SIZES: Final = 3
MIXED: Final = (
    "the loss adds a sum over samples to other terms, so the result differs from that of one machine; divide this sum by the number of "
    "samples, or use --whole-batches"
)
COMPARING: Final = (
    "the loss compares the samples of a batch with each other, but each peer has only a shard of the batch, so the "
    "result differs from that of one machine; use --whole-batches"
)


class Term(NamedTuple):
    """One additive term of a loss.

    Attributes:
        shape: The shape of the tensor that the term sums. None if it is a mean, or unknown.
        count: The number of values that it averages. None means one for each sample.
        factor: The number by which the script multiplies it.
        divisor: The number by which the script divides it.
        multipliers: The individual numbers in `factor`.
    """

    shape: tuple[int, ...] | None = None
    count: Any = None
    factor: Any = 1.0
    divisor: Any = 1.0
    has_divisor: bool = False
    multipliers: tuple[Any, ...] = ()

    def multiplied(self, number: Any) -> Term:
        return self._replace(factor=self.factor * number, multipliers=(*self.multipliers, number))

    def divided(self, number: Any) -> Term:
        return self._replace(divisor=self.divisor * number, has_divisor=True)


#: The terms of a loss that is not examined.
ONE_MEAN: Final = [Term()]


class Weighting(NamedTuple):
    """How a shard's gradient contributes to that of the global batch.

    Attributes:
        factor: Scales it to an estimate for the global batch.
        density: The weight of each sample, for instance the mean number of tokens.
    """

    factor: float = 1.0
    density: float = 1.0


@dataclass
class _Sum:
    """Finds out whether the script turns a sum into a mean: then its divisor or its factor changes with the number of samples."""

    first: Term
    samples: float
    is_mean: bool = False
    has_other_samples: bool = False
    has_other_factor: bool = False  # a factor was not inversely proportional to the size, so a later match is chance

    def is_total(self, term: Term, samples: float, *, is_accumulated: bool) -> bool:
        """Return whether the term remains a sum. With gradient accumulation, `samples` is only the mean size of the micro-batches."""
        is_inverse = math.isclose(term.factor * samples, self.first.factor * self.samples, rel_tol=1e-4)
        self.has_other_factor |= not (is_inverse or is_accumulated)
        if samples != self.samples:
            self.has_other_samples = True
            self.is_mean |= is_inverse and not self.has_other_factor
        self.is_mean |= term.divisor != self.first.divisor
        return not self.is_mean and (self.has_other_samples or not term.has_divisor)


class _Multiplier:
    """Finds out whether the script multiplies its loss by the batch size.

    A constant can equal one size, so this needs two. A scheduled loss weight can equal several by chance, so most steps must agree.
    """

    def __init__(self) -> None:
        self._is_batch_size = False
        self._votes = 0  # the steps in which it was the batch size, minus those in which it was another number
        self._last: tuple[float, list[float]] | None = None  # the size and the divisors in the last step that agreed

    def is_batch_size(self, losses: list[list[Term]], samples: float) -> bool:
        """Examine a step, given the terms of each micro-batch and the mean size of these. Return the verdict so far."""
        if self._is_batch_size or not all(term.multipliers for term in losses[0]):
            return self._is_batch_size
        if not all(samples in _mean_multipliers(terms) for terms in zip(*losses, strict=False)):
            self._votes -= 1
            return False
        self._votes += 1
        divisors = [float(term.divisor) for term in losses[0]]
        earlier_samples, earlier_divisors = self._last or (samples, divisors)
        self._last = samples, divisors
        # The divisors must be the same at both sizes, because `(mean * n) / n` is a mean.
        self._is_batch_size = self._votes > 0 and earlier_samples != samples and earlier_divisors == divisors
        return self._is_batch_size


def _mean_multipliers(terms: tuple[Term, ...]) -> list[float]:
    """Return the multipliers of one term, each averaged over the micro-batches."""
    return [
        sum(map(float, numbers)) / len(terms) for numbers in zip(*(term.multipliers for term in terms), strict=False)
    ]


class Losses:
    """Records and analyzes the script's losses.

    Args:
        warn: Called once with a message if sharding can't reproduce the loss of the full batch.

    Attributes:
        is_idle: Whether this peer takes the next step alone, so that the type of reduction does not matter.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self.is_idle = False
        self._warn = warn
        self._warnings: set[str] = set()
        self._values: list[Tensor | None] = []  # of the backward passes since the last call of `take`
        self._terms: list[list[Term]] = []
        self._sums: dict[
            tuple[int, int, int], _Sum
        ] = {}  # by the optimizer, the number of terms, and the position among them
        self._multipliers: dict[int, _Multiplier] = defaultdict(_Multiplier)  # by the optimizer
        self._shapes: list[list[int]] | None = None  # in the last loss; None: the next backward pass reads them
        self._sizes: dict[float, list[list[int]]] = {}  # number of samples -> shapes
        self._scaled: tuple[Any, Any] = (None, None)  # the last result of GradScaler, and the loss from which it comes

    def take(self, samples: float, whole: float, optimizer: int = 0) -> tuple[list[Tensor], Weighting]:
        """Return the values of the losses since the last call, and their weighting. The script sees changes to the values.

        Args:
            samples: The size of this peer's shard.
            whole: The global batch size, or 0 if the batch was not sharded.
            optimizer: The optimizer's index.
        """
        values, losses, self._values, self._terms = self._values, self._terms, [], []
        known = [value for value in values if value is not None]
        known = known if len(known) == len(values) else []
        if not samples or not known:
            return known, Weighting()
        each = samples / len(losses)
        self._compare_shapes(each, is_divided=samples < whole)
        counts = [
            self._count(terms, each, optimizer, is_divided=samples < whole, is_accumulated=len(losses) > 1)
            for terms in losses
        ]
        if all(count is None for count in counts) or self._multipliers[optimizer].is_batch_size(losses, each):
            return known, Weighting(factor=(whole or samples) / samples)
        return known, Weighting(density=sum(each if count is None else count for count in counts) / samples)

    def _count(
        self, terms: list[Term], samples: float, optimizer: int, *, is_divided: bool, is_accumulated: bool
    ) -> float | None:
        """Return the number of values that a loss averages, or None if it is a sum."""
        counts, num_totals, num_over_samples = [], 0, 0
        for position, unread in enumerate(terms):
            term = unread._replace(factor=float(abs(unread.factor)), divisor=float(abs(unread.divisor)))
            if term.shape is None:
                counts += [] if term.count is None else [float(term.count) * term.divisor]
                continue
            known = self._sums.setdefault((optimizer, len(terms), position), _Sum(term, samples))
            if known.is_total(term, samples, is_accumulated=is_accumulated):
                num_totals += 1
                num_over_samples += term.shape != known.first.shape
            elif term.has_divisor:
                counts.append(term.divisor)
        if is_divided and 0 < num_over_samples < len(terms):
            self._warn_once(MIXED)
        if num_totals == len(terms):
            return None
        return counts[0] if counts and math.isclose(min(counts), max(counts), rel_tol=1e-4) else samples

    def _compare_shapes(self, samples: float, *, is_divided: bool) -> None:
        """Warn if the loss uses a [batch, batch] tensor, as contrastive losses do. Sharding changes such a loss."""
        shapes, self._shapes = self._shapes, []
        if samples in self._sizes or len(self._sizes) >= (2 * MAX_SIZES if is_divided else MAX_SIZES):
            return
        if not shapes:
            self._shapes = None
            return
        for other, others in self._sizes.items():
            for new, old in zip(shapes, others, strict=False):
                grows = [a and math.isclose(a * other, b * samples) for a, b in zip(new[:2], old, strict=False)]
                if is_divided and sum(grows) == 2:
                    self._warn_once(COMPARING)
        self._sizes[samples] = shapes

    def forget_shapes(self) -> None:
        """Compare the shapes again, because the script may use another loss from now on."""
        self._shapes, self._sizes = None, {}

    def _warn_once(self, sentence: str) -> None:
        if sentence not in self._warnings:
            self._warnings.add(sentence)
            self._warn(sentence)

    @contextmanager
    def observed(self) -> Iterator[None]:
        """Observe all backward passes inside a `with` block."""
        with patched(torch.autograd, "backward", self._before), patched(GradScaler, "scale", self._after_scaling):
            yield

    def _before(self, run: Method) -> Method:
        @wraps(run)
        def new(tensors: Any, *args: Any, **options: Any) -> None:
            scaled, loss = self._scaled
            loss, self._scaled = loss if tensors is scaled else tensors, (None, None)
            if backward_pass_id() < 0:  # otherwise this is a nested backward pass of activation checkpointing
                self._observe(loss)
            run(tensors, *args, **options)

        setattr(new, NOT_INLINED, True)
        return new

    def _observe(self, loss: Any) -> None:
        # A script can compute gradients without steps.
        del self._values[MAX_OPERATIONS:], self._terms[MAX_OPERATIONS:]
        # A view can be a part of the model.
        if not isinstance(loss, Tensor) or loss.numel() != 1 or loss.is_leaf or is_view(loss):
            self._values.append(None)
            return
        self._values.append(loss.data)
        self._terms.append(ONE_MEAN if self.is_idle else terms_of(loss))
        if self._shapes is None and not self.is_idle:
            self._shapes = _shapes_in(loss)

    def _after_scaling(self, scale: Method) -> Method:
        @wraps(scale)
        def new(scaler: GradScaler, outputs: Any) -> Any:
            self._scaled = (scale(scaler, outputs), outputs)
            return self._scaled[0]

        return new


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
            nodes += [(each, term) for each in inputs]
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


def _shapes_in(loss: Tensor) -> list[list[int]]:
    """Return the shapes of the last tensors from which a loss was computed."""
    nodes: list[Any] = [loss.grad_fn]
    for node in nodes:  # this list grows
        if len(nodes) < MAX_OPERATIONS:
            nodes += [each for each in _inputs(node) if each not in nodes]
    return [each.shape for node in nodes for each in input_metadata(node)[:1] if not each.is_nested_tensor]
