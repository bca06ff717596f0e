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
from functools import wraps
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from grapevine.script.patching import Method, patched
from grapevine.script.step_gradients.loss_reduction import Reduction, ReductionInference
from grapevine.script.step_gradients.loss_terms import MAX_OPERATIONS, Term, shapes_in, terms_of
from grapevine.system.torch_internals import NOT_INLINED, backward_pass_id, is_view

#: The shapes in a loss are compared for this many full batch sizes, and as many shard sizes.
MAX_SIZES: Final = 3
MIXED: Final = (
    "the loss adds a sum over samples to other terms, so the result differs from that of one machine; divide this sum by the number of "
    "samples, or use --whole-batches"
)
AMBIGUOUS: Final = (
    "can't tell whether the loss is a mean or a sum over the batch, so it is treated as a {}. A wrong choice scales the gradients; "
    "pass --loss-reduction mean or --loss-reduction sum on all hosts. For a mean over tokens, write `/ num_tokens` instead"
)
COMPARING: Final = (
    "the loss compares the samples of a batch with each other, but each peer has only a shard of the batch, so the "
    "result differs from that of one machine; use --whole-batches"
)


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


class Losses:
    """Records and analyzes the script's losses.

    Args:
        warn: Called once with a message if sharding can't reproduce the loss of the full batch.

    Attributes:
        is_idle: Whether this peer takes the next step alone, so that the type of reduction does not matter.
        declared_reduction: The value of `--loss-reduction`, or None to infer it.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self.is_idle = False
        self.declared_reduction: str | None = None
        self._warn = warn
        self._warnings: set[str] = set()
        self._values: list[Tensor | None] = []  # of the backward passes since the last call of `take`
        self._terms: list[list[Term]] = []
        self._inferences: dict[int, ReductionInference] = defaultdict(ReductionInference)  # by the optimizer
        self._was_sum: dict[int, bool] = {}  # in each optimizer's first sharded step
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
        if not samples:
            return known, Weighting()
        inferred = Reduction(is_sum=False, num_averaged=samples)
        if known:
            self._compare_shapes(samples / len(losses), is_divided=samples < whole)
            inferred = self._inferences[optimizer].infer(losses, samples)
            if samples < whole and self.declared_reduction is None:
                self._check(inferred, optimizer)
        is_sum = inferred.is_sum if self.declared_reduction is None else self.declared_reduction == "sum"
        if is_sum:
            return known, Weighting(factor=(whole or samples) / samples)
        return known, Weighting(density=inferred.num_averaged / samples)

    def _check(self, inferred: Reduction, optimizer: int) -> None:
        """Warn if the inferred reduction of a sharded step may give another gradient than the full batch."""
        if inferred.is_mixed:
            self._warn_once(MIXED)
        has_changed = self._was_sum.setdefault(optimizer, inferred.is_sum) != inferred.is_sum
        if inferred.is_ambiguous or has_changed:
            self._warn_once(AMBIGUOUS.format("sum" if inferred.is_sum else "mean"))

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
            self._shapes = shapes_in(loss)

    def _after_scaling(self, scale: Method) -> Method:
        @wraps(scale)
        def new(scaler: GradScaler, outputs: Any) -> Any:
            self._scaled = (scale(scaler, outputs), outputs)
            return self._scaled[0]

        return new
