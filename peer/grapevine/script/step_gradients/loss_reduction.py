"""Infers whether a loss is a mean or a sum over the samples of its batch.

A sum grows with the first power of the batch size `n`, and a mean with the power 0. Each scalar that multiplies a term adds its own power,
and each divisor subtracts it. So `mean * n` is a sum, and `sum / n` and `sum * (1 / n)` are means.

The autograd graph has only the value of a scalar. Its power shows when the batch size changes, which first happens when sharding begins.
If a multiplier also changes for another reason, its power is unknown: `schedule / n` can't be told from another schedule.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from functools import lru_cache
from typing import Final, NamedTuple

from grapevine.script.step_gradients.loss_terms import Scalar, Term

#: The number of scalars, and of terms, whose history is kept. A loss can have another graph in each step.
MAX_HISTORIES: Final = 4096
TOLERANCE: Final = 1e-4


class Reduction(NamedTuple):
    """The inferred reduction of one step's losses.

    Attributes:
        num_averaged: The number of samples or tokens that a mean averages.
        is_mixed: Whether only some terms are sums over samples.
        is_ambiguous: Whether `is_sum` is a guess.
    """

    is_sum: bool
    num_averaged: float
    is_mixed: bool = False
    is_ambiguous: bool = False


class _ScalarHistory:
    """Finds out whether one scalar is the batch size (power 1), independent of it (0), or proportional to its inverse (-1).

    Args:
        known: The invariant of each nonzero power that was found in this loss. Its multipliers share and update it, so that one that
            moves in the graph keeps its power.

    Attributes:
        power: None if it is unknown.
        has_changed: Whether the scalar has had different values.
        is_ambiguous: Whether it may depend on the batch size in another way than `power` says.
    """

    def __init__(self, known: dict[int, float]) -> None:
        self.power: int | None = None
        self.has_changed = self.is_ambiguous = False
        self._known = known
        self._size = 0.0
        self._invariants: dict[int, float] = {}  # for each power, the quantity that would be the same in all steps
        self._num_explained = self._num_unexplained = 0  # the steps that some power explains, and the others
        self._is_steady = True  # whether the value repeated when the size last did
        self._votes: Counter[int] = Counter()

    @property
    def is_independent(self) -> bool:
        """Whether the scalar was seen to keep its value when the batch size changed."""
        return self.power == 0

    def record(self, values: list[float], size: float) -> None:
        """Record a step, given the value in each micro-batch and the mean size of these."""
        mean = sum(values) / len(values)
        mean_inverse = sum(1 / value if value else math.inf for value in values) / len(values)
        invariants = {0: mean, -1: mean_inverse / size}
        if _is_close(mean, size):
            invariants[1] = 1.0
        earlier, self._invariants = self._invariants, invariants
        if earlier:
            self._vote(self._powers_matching(earlier), has_same_size=size == self._size)
        else:
            self.power = next(iter(self._powers_matching(self._known)), None)
        self._size = size
        resembles_size = size > 1 and (_is_close(mean, size) or _is_close(mean_inverse, size))
        is_irregular = self.power in (None, -1) and self._num_unexplained > 0
        self.is_ambiguous = is_irregular or (self.power is None and resembles_size)

    def _powers_matching(self, invariants: dict[int, float]) -> list[int]:
        return [power for power, value in invariants.items() if _is_close(value, self._invariants.get(power, math.nan))]

    def _vote(self, powers: list[int], *, has_same_size: bool) -> None:
        """Count the powers that explain a step. A schedule can match one by chance, so only a scalar that is otherwise constant votes."""
        self.has_changed |= 0 not in powers
        self._num_explained += bool(powers)
        self._num_unexplained += not powers
        if has_same_size:
            self._is_steady = bool(powers)
        if len(powers) != 1 or not self._is_steady or self._num_explained <= self._num_unexplained:
            return
        (power,) = powers
        self._votes[power] += 1
        if self._votes[power] == max(self._votes.values()):
            self.power = power
            if power:
                self._known[power] = self._invariants[power]


class _ShapeHistory:
    """Finds out whether a sum runs over samples, rather than over parameters or a vector of means.

    Attributes:
        is_over_samples: None as long as the batch size and the shape have not changed.
    """

    def __init__(self) -> None:
        self.is_over_samples: bool | None = None
        self._first: tuple[tuple[int, ...], float] | None = None

    def record(self, shape: tuple[int, ...], size: float) -> None:
        self._first = self._first or (shape, size)
        if (shape, size) != self._first:
            self.is_over_samples = self.is_over_samples or shape != self._first[0]


class _TermReduction(NamedTuple):
    is_sum: bool
    is_ambiguous: bool
    num_averaged: float | None = None
    grows: bool = False  # whether it was seen to grow with the batch size


class ReductionInference:
    """Infers the reduction of one optimizer's losses from all its steps so far."""

    def __init__(self) -> None:
        known: dict[int, float] = {}
        # These caches serve as bounded default dictionaries.
        self._scalar = lru_cache(MAX_HISTORIES)(lambda key: _ScalarHistory(known if key[0].endswith("*") else {}))
        self._shape = lru_cache(MAX_HISTORIES)(lambda path: _ShapeHistory())

    def infer(self, losses: list[list[Term]], samples: float) -> Reduction:
        """Record a step and return its reduction, given the terms of each micro-batch and the total number of samples."""
        size = samples / len(losses)
        self._record(losses, size)
        by_loss = [
            [self._of_mean(term) if term.shape is None else self._of_sum(term) for term in loss] for loss in losses
        ]
        terms = [term for loss in by_loss for term in loss]
        return Reduction(
            is_sum=all(term.is_sum for term in terms),
            num_averaged=sum(_num_averaged(loss, size) for loss in by_loss),
            is_mixed=0 < sum(term.grows for term in terms) < len(terms),
            is_ambiguous=all(term.is_ambiguous for term in terms),
        )

    def _record(self, losses: list[list[Term]], size: float) -> None:
        values: dict[tuple[str, bool], list[float]] = defaultdict(list)
        for terms in losses:
            scalars = {_key(term, scalar): scalar for term in terms for scalar in (*term.multipliers, *term.divisors)}
            for key, scalar in scalars.items():
                values[key].append(_magnitude(scalar))
            for term in terms:
                if term.shape is not None:
                    self._shape(term.path).record(term.shape, size)
        for key, each in values.items():
            self._scalar(key).record(each, size)

    def _histories(self, term: Term, scalars: tuple[Scalar, ...]) -> list[_ScalarHistory]:
        return [self._scalar(_key(term, each)) for each in scalars]

    def _num_changing_divisors(self, term: Term) -> int:
        return sum(each.has_changed and not each.is_independent for each in self._histories(term, term.divisors))

    def _of_mean(self, term: Term) -> _TermReduction:
        power = sum(each.power or 0 for each in self._histories(term, term.multipliers))
        power -= self._num_changing_divisors(term)
        # Changing weights of individual means are common, as in mixup, and hardly ever include the batch size.
        outer = tuple(each for each in term.multipliers if each.scales_whole_loss)
        is_ambiguous = any(each.is_ambiguous for each in self._histories(term, outer))
        num_averaged = None if term.count is None else float(term.count) * _divisor(term)
        return _TermReduction(is_sum=power > 0, is_ambiguous=is_ambiguous, num_averaged=num_averaged, grows=power > 0)

    def _of_sum(self, term: Term) -> _TermReduction:
        multipliers = self._histories(term, term.multipliers)
        power = sum(each.power or 0 for each in multipliers)
        is_ambiguous = any(each.is_ambiguous for each in multipliers)
        # A divisor counts samples or tokens, unless it has proved to be constant.
        is_averaged = any(each.has_changed or not each.is_independent for each in self._histories(term, term.divisors))
        if power < max(is_averaged, self._num_changing_divisors(term)):
            return _TermReduction(
                is_sum=False, is_ambiguous=is_ambiguous, num_averaged=None if power else _divisor(term)
            )
        is_over_samples = power > 0 or self._shape(term.path).is_over_samples
        has_fixed_shape = is_over_samples is False
        return _TermReduction(is_sum=True, is_ambiguous=is_ambiguous or has_fixed_shape, grows=bool(is_over_samples))


def _key(term: Term, scalar: Scalar) -> tuple[str, bool]:
    """Identify a scalar across steps. A script can alternate between a mean and a sum whose scalars have the same path."""
    return scalar.path, term.shape is None


def _num_averaged(terms: list[_TermReduction], size: float) -> float:
    """Return the number of values that the terms of one loss average. If they disagree, return the number of samples."""
    counts = [term.num_averaged for term in terms if term.num_averaged is not None]
    return counts[0] if counts and _is_close(min(counts), max(counts)) else size


def _divisor(term: Term) -> float:
    return math.prod(map(_magnitude, term.divisors))


def _magnitude(scalar: Scalar) -> float:
    return float(abs(scalar.value))


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=TOLERANCE)
