"""Infers whether a loss is a mean or a sum over the samples of its batch, and whether weighted shards can reproduce it.

A sum grows with the first power of the batch size `n`, and a mean with the power 0. Each scalar that multiplies a term adds its own power,
and each divisor subtracts it. So `mean * n` is a sum, and `sum / n` and `sum * (1 / n)` are means. A loop over samples is a sum.

A weighting is exact if all terms are sums, or if all are means with proportional denominators. Any other loss has a `Problem`.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator
from enum import Enum, auto
from functools import lru_cache
from typing import Final, NamedTuple

from grapevine.scripts.runtime.step_gradients.loss_history import (
    LoopHistory,
    ScalarHistory,
    TermHistory,
    divisor_of,
    is_close,
)
from grapevine.scripts.runtime.step_gradients.loss_terms import Scalar, Term

#: The number of scalars, and of terms, whose history is kept. A loss can have another graph in each step.
MAX_HISTORIES: Final = 4096
#: After this many equal steps, another one adds nothing to the histories.
MAX_REPEATS: Final = 8


class Problem(Enum):
    """Why the weighted shards may not add up to the full batch."""

    OPAQUE = auto()  # a term ends in an operation that is neither a mean nor a sum
    UNPROVEN = auto()  # a scalar, a dimension or a loop depends on the batch in an unknown way
    MIXED = auto()  # the terms grow with different powers of the batch size
    DENOMINATORS = auto()  # the terms, or the micro-batches, need different weights
    PADDED = auto()  # a denominator includes the padded length of the shard


class Reduction(NamedTuple):
    """The inferred reduction of one step's losses.

    Attributes:
        num_averaged: The number of samples or tokens that a mean averages, times a constant that all peers share.
        is_ambiguous: Whether a multiplier of each term may hide the batch size: `schedule / n` can't be told from another schedule.
    """

    is_sum: bool
    num_averaged: float
    is_ambiguous: bool
    problems: set[Problem]


class _TermReduction(NamedTuple):
    power: int
    is_ambiguous: bool = False
    problem: Problem | None = None
    denominator: float | None = None  # if the graph has it
    length: float | None = None  # otherwise the length of the averaged dimension
    is_penalty: bool = False


class ReductionInference:
    """Infers the reduction of one optimizer's losses from all its steps so far."""

    def __init__(self) -> None:
        known: dict[int, float] = {}
        # These caches serve as bounded default dictionaries.
        self._scalar = lru_cache(MAX_HISTORIES)(lambda key: ScalarHistory(known if key[0].endswith("*") else {}))
        self._loop = lru_cache(MAX_HISTORIES)(lambda form: LoopHistory())
        self._terms: dict[Hashable, TermHistory] = {}
        self._ratios: dict[Hashable, list[float]] = {}  # between the denominators of a loss, by the forms of its terms
        self._are_proportional = self._are_chunks = True
        self._last_step: object = None
        self._repeats: list[Reduction] = []  # the results of the last steps that were equal

    def infer(self, losses: list[list[Term]], samples: float, num_batches: int) -> Reduction:
        """Record a step and return its reduction, given the terms of each backward pass and the total number of samples."""
        step = [[term.read() for term in terms] for terms in losses], samples, num_batches
        if step != self._last_step:
            self._last_step, self._repeats = step, []
        if len(self._repeats) < MAX_REPEATS:
            self._repeats.append(self._infer(*step))
        return self._repeats[-1]

    def _infer(self, losses: list[list[Term]], samples: float, num_batches: int) -> Reduction:
        size, passes = samples / num_batches, max(len(losses) / num_batches, 1)
        histories = self._record(losses, size, min(num_batches, len(losses)))
        by_loss = [
            [self._of_term(term, history, size, passes) for term, history in zip(*each, strict=True)]
            for each in zip(losses, histories, strict=True)
        ]
        everything = [term for loss in by_loss for term in loss]
        terms = [term for term in everything if not term.is_penalty] or everything
        problems = {term.problem for term in everything if term.problem}
        if {term.power for term in everything} not in ({0}, {1}):
            is_certain = not problems and not any(term.is_ambiguous for term in terms)
            problems.add(Problem.MIXED if is_certain else Problem.UNPROVEN)
        counts = []
        for loss, reductions in zip(losses, by_loss, strict=True):
            if self._have_ratios_changed(loss, reductions):
                self._are_proportional = False
                problems.add(Problem.DENOMINATORS)
            counts.append(self._num_averaged(reductions, samples / len(losses)))
        if not _are_equal(counts) and any(each.is_density_changed for loss in histories for each in loss):
            problems.add(Problem.DENOMINATORS)
        is_sum = all(term.power > 0 for term in terms)
        return Reduction(is_sum, sum(counts), all(term.is_ambiguous for term in terms), problems)

    def _record(self, losses: list[list[Term]], size: float, num_batches: int) -> list[list[TermHistory]]:
        """Update all histories, and return that of each term."""
        if len(self._terms) + len(self._ratios) > MAX_HISTORIES:
            self._terms, self._ratios = {}, {}
        values: dict[tuple[str, bool], list[float]] = defaultdict(list)
        by_form: dict[Hashable, list[Term]] = defaultdict(list)
        by_history: dict[TermHistory, list[Term]] = defaultdict(list)
        histories = [[*self._term_histories(terms)] for terms in losses]
        for terms, own in zip(losses, histories, strict=True):
            scalars = {_key(term, scalar): scalar for term in terms for scalar in (*term.multipliers, *term.divisors)}
            for key, scalar in scalars.items():
                values[key].append(scalar.magnitude)
            for term, history in zip(terms, own, strict=True):
                by_form[term.form].append(term)
                by_history[history].append(term)
        for terms in losses[:: len(losses) // num_batches]:
            for term in {each.form: each for each in terms if len(by_form[each.form]) >= size}.values():
                looped = _in_loop(term)
                for scalar in (*looped.multipliers, *looped.divisors):
                    values[_key(term, scalar)].append(scalar.magnitude)
        for key, each in values.items():
            self._scalar(key).record(each, size)
        in_first_batch = Counter[Hashable](
            term.form for terms in losses[: len(losses) // num_batches] for term in terms
        )
        for form, terms in by_form.items():
            self._loop(form).record(terms[: in_first_batch[form] or 1], len(terms) / num_batches, size)
        for history, terms in by_history.items():
            history.record(terms, size)
        return histories

    def _term_histories(self, terms: list[Term]) -> Iterator[TermHistory]:
        numbers: Counter[Hashable] = Counter()
        for term in terms:
            numbers[term.form] += 1
            if (key := (term.form, numbers[term.form])) not in self._terms:
                self._terms[key] = TermHistory(term)
            yield self._terms[key]

    def _histories(self, term: Term, scalars: tuple[Scalar, ...]) -> list[ScalarHistory]:
        return [self._scalar(_key(term, each)) for each in scalars]

    def _of_term(self, term: Term, history: TermHistory, size: float, passes: float) -> _TermReduction:
        loop, dim = self._loop(term.form), history.batch_dim
        if loop.is_per_sample:
            term = _in_loop(term)
            divisors = _without(term.divisors, {each - len(term.multipliers) for each in loop.own_scalars})
            term = term._replace(multipliers=_without(term.multipliers, loop.own_scalars), divisors=divisors)
            return self._of_sum(term, passes)
        if term.is_penalty and not history.has_changed:
            return self._of_mean(term)._replace(is_penalty=True, is_ambiguous=False)
        if not term.lengths or (term.is_opaque and dim is None):
            return self._of_mean(term)._replace(problem=Problem.OPAQUE)
        if not (any(term.are_averaged) if dim is None else term.are_averaged[dim]):
            return self._of_summed_dim(term, history, size, passes)
        is_weighted = term.divisors or term.count is not None or not history.is_proportional
        if history.count_multipliers and history.has_two_sizes and is_weighted:  # a mean times its count is a sum
            multipliers = _without(term.multipliers, {min(history.count_multipliers)})
            return self._of_sum(term._replace(multipliers=multipliers), passes)
        found = self._of_mean(term)
        is_measured = history.has_two_sizes and history.is_proportional
        if (loop.is_irregular and not is_measured and not found.power) or (dim is None and not history.has_two_sizes):
            return found._replace(problem=Problem.UNPROVEN)
        if history.is_padding_changed and not found.problem:
            found = found._replace(problem=Problem.PADDED)
        if found.power and history.is_density_changed:
            found = found._replace(problem=Problem.DENOMINATORS)
        if term.count is not None and (dim is not None or history.is_density_changed or history.has_changed):
            return found._replace(denominator=float(term.count) * divisor_of(term))
        return found._replace(length=None if dim is None else term.lengths[dim])

    def _of_mean(self, term: Term) -> _TermReduction:
        multipliers, divisors = self._histories(term, term.multipliers), self._histories(term, term.divisors)
        power = sum(each.power or 0 for each in multipliers) - sum(each.follows_size for each in divisors)
        # Changing weights of individual means are common, as in mixup, and hardly ever include the batch size.
        outer = tuple(each for each in term.multipliers if each.scales_whole_loss)
        is_ambiguous = any(each.is_ambiguous for each in self._histories(term, outer))
        is_unproven = any(each.follows_size and not each.power for each in multipliers)
        is_unproven |= any(each.is_changing and not each.follows_size for each in divisors)
        return _TermReduction(power, is_ambiguous, Problem.UNPROVEN if is_unproven else None)

    def _of_summed_dim(self, term: Term, history: TermHistory, size: float, passes: float) -> _TermReduction:
        divisors = self._histories(term, term.divisors)
        padded = {each for each in history.padded_divisors if divisors[each].has_changed and not divisors[each].power}
        found = self._of_sum(term._replace(divisors=_without(term.divisors, padded)), passes)
        if padded or (history.is_padding_changed and not found.power):
            return found._replace(problem=Problem.PADDED)
        if found.denominator is None:
            is_proven = history.has_changed or (history.batch_dim is not None and not history.has_two_sizes)
            is_proven &= bool(term.divisors) or not term.is_assigned
        elif any(each.is_count for each in term.divisors):
            is_proven = True
        elif any(each.has_changed for each in divisors):
            is_proven = history.is_additive
        else:
            is_proven = any(each.magnitude == size for each in term.divisors)
        return found if is_proven else found._replace(problem=Problem.UNPROVEN)

    def _of_sum(self, term: Term, passes: float) -> _TermReduction:
        multipliers, divisors = self._histories(term, term.multipliers), self._histories(term, term.divisors)
        power = sum(each.power or 0 for each in multipliers)
        is_ambiguous = any(each.is_ambiguous for each in multipliers)
        # A divisor counts samples or tokens, unless it has proved to be constant.
        is_averaged = any(each.has_changed or not each.is_independent for each in divisors)
        num_counts = max(is_averaged, sum(each.follows_size for each in divisors))
        changing = [each for each in divisors if each.is_changing or each.follows_size]
        problem = None
        if any(not each.follows_size for each in changing) and (power or len(changing) > 1):
            problem = Problem.DENOMINATORS
        count = divisor_of(term) / passes if is_averaged and not power else None
        return _TermReduction(1 + power - num_counts, is_ambiguous, problem, count)

    def _have_ratios_changed(self, terms: list[Term], reductions: list[_TermReduction]) -> bool:
        counts = [
            count
            for each in reductions
            if (count := each.length if each.denominator is None else each.denominator) is not None
        ]
        if len(counts) < 2 or not (total := sum(counts)):
            return False
        key, ratios = (len(counts), *(term.form for term in terms)), [count / total for count in counts]
        earlier, self._ratios[key] = self._ratios.get(key, ratios), ratios
        return not all(map(is_close, ratios, earlier, strict=False))

    def _num_averaged(self, terms: list[_TermReduction], size: float) -> float:
        """Return the weight of one loss. If its terms need different weights, return the number of samples."""
        counts = [term.denominator for term in terms if term.denominator is not None]
        lengths = [term.length for term in terms if term.length is not None]
        self._are_chunks &= sum(counts or lengths) == size
        if not self._are_chunks and (self._are_proportional or (counts and _are_equal(counts))):
            return min(counts or lengths, default=size)
        return size


def _key(term: Term, scalar: Scalar) -> tuple[str, bool]:
    """Identify a scalar across steps. A script can alternate between a mean and a sum whose scalars have the same path."""
    return scalar.path, any(term.are_averaged)


def _in_loop(term: Term) -> Term:
    """Give the scalars of a term the same paths in all iterations of a loop."""
    multipliers, divisors = (
        tuple(each._replace(path=f"{term.form}{index}{each.path[-1]}") for index, each in enumerate(scalars))
        for scalars in (term.multipliers, term.divisors)
    )
    return term._replace(multipliers=multipliers, divisors=divisors)


def _without(scalars: tuple[Scalar, ...], indices: set[int]) -> tuple[Scalar, ...]:
    return tuple(each for index, each in enumerate(scalars) if index not in indices)


def _are_equal(counts: list[float]) -> bool:
    return is_close(min(counts), max(counts))
