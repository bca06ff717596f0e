"""Measures how the scalars, dimensions and loops of a loss depend on the batch size.

The autograd graph has only their values. The dependence shows when the batch size changes, which first happens when sharding begins.
"""

import math
from collections import Counter
from typing import Final

from grapevine.scripts.runtime.step_gradients.loss_terms import Shape, Term

TOLERANCE: Final = 1e-4
#: A divisor is compared with that of the full batch after this many sharded steps.
MIN_STEPS: Final = 4
#: By chance, the shards can have this many times the tokens per sample of the first full batches.
MAX_EXCESS: Final = 1.6


def is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=TOLERANCE)


class ScalarHistory:
    """Finds out whether one scalar is the batch size (power 1), independent of it (0), or proportional to its inverse (-1).

    Args:
        known: The invariant of each nonzero power that was found in this loss. Its multipliers share and update it, so that one that
            moves in the graph keeps its power.

    Attributes:
        power: None if it is unknown.
        has_changed: Whether the scalar has had different values.
        is_ambiguous: Whether it may depend on the batch size in another way than `power` says.
        is_changing: Whether the last step has changed it.
        follows_size: Whether it has changed, and always in proportion to the batch size.
    """

    def __init__(self, known: dict[int, float]) -> None:
        self.power: int | None = None
        self.has_changed = self.is_ambiguous = self.is_changing = self.follows_size = False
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
        if is_close(mean, size) or is_close(mean, 2 * size):  # a script can concatenate two batches
            invariants[1] = mean / size
        earlier, self._invariants = self._invariants, invariants
        if earlier:
            self.is_changing = not is_close(mean, earlier[0])
            if self.is_changing:
                is_regular = self.follows_size or not self.has_changed
                self.follows_size = is_regular and is_close(mean * self._size, earlier[0] * size)
            self._vote(self._powers_matching(earlier), has_same_size=size == self._size)
        else:
            self.power = next(iter(self._powers_matching(self._known)), None)
        self._size = size
        resembles_size = size > 1 and (is_close(mean, size) or is_close(mean_inverse, size))
        is_irregular = self.power in (None, -1) and self._num_unexplained > 0
        self.is_ambiguous = is_irregular or (self.power is None and resembles_size)

    def _powers_matching(self, invariants: dict[int, float]) -> list[int]:
        return [power for power, value in invariants.items() if is_close(value, self._invariants.get(power, math.nan))]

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


class TermHistory:
    """Compares a term with the same term of the largest batch, which is usually a full one.

    Attributes:
        batch_dim: The index of the reduced dimension that holds the samples or tokens, or None if there is none.
        is_proportional: Whether the length of that dimension is proportional to the batch size.
        has_two_sizes: Whether the term was seen at different batch sizes.
        has_changed: Whether it has had different shapes.
        padded_divisors: The indices of the divisors that have always been the length of another dimension.
        count_multipliers: The indices of the multipliers that have always been the number of averaged values.
        is_padding_changed: Whether its denominator is the batch size times a length, and the last step has changed that length.
        is_density_changed: Whether the last step has changed its denominator per sample.
    """

    def __init__(self, term: Term) -> None:
        self.batch_dim: int | None = None
        self.is_proportional = self.has_two_sizes = self.has_changed = False
        self.is_padding_changed = self.is_density_changed = False
        self.padded_divisors = set(range(len(term.divisors)))
        self.count_multipliers = set(range(len(term.multipliers)))
        self._size = self._density = self._full_density = self._sum_of_densities = 0.0
        self._num_smaller = 0
        self._lengths: list[float] = []
        self._is_rectangular = True

    @property
    def is_additive(self) -> bool:
        """Whether the denominator shrinks with the batch, as a number of tokens does."""
        limit = MAX_EXCESS * self._full_density * self._num_smaller
        return self._num_smaller < MIN_STEPS or self._sum_of_densities <= limit

    def record(self, terms: list[Term], size: float) -> None:
        """Record a step, given the term in each backward pass and the mean size of the batches."""
        lengths = [sum(each) / len(terms) for each in zip(*(term.lengths for term in terms), strict=False)]
        if not self._size:
            self._size, self._lengths = size, lengths
        self.has_two_sizes |= size != self._size
        self.has_changed |= lengths != self._lengths
        self._find_batch_dim(lengths, size)
        for term in terms:
            others = self._other_lengths(term.lengths, size) if self.padded_divisors else []
            self.padded_divisors = {each for each in self.padded_divisors if term.divisors[each].magnitude in others}
            self.count_multipliers = {
                each for each in self.count_multipliers if term.multipliers[each].magnitude in _counts(term)
            }
        self._record_densities([_denominator(term) / size for term in terms], size)
        if size > self._size:
            self._size, self._lengths = size, lengths

    def _find_batch_dim(self, lengths: list[float], size: float) -> None:
        exact = [dim for dim, length in enumerate(lengths) if is_close(length, size)]
        if len(lengths) != len(self._lengths):  # `squeeze` drops the dimension of a single sample
            self.batch_dim, self.is_proportional = next(iter(exact), None), bool(exact)
            return
        pairs = [*enumerate(zip(lengths, self._lengths, strict=True))]
        changed = [dim for dim, (new, old) in pairs if new != old]
        scaled = [dim for dim, (new, old) in pairs if is_close(new * self._size, old * size)]
        earlier = [self.batch_dim] if self.has_changed and self.batch_dim is not None else []
        exact = [dim for dim in (*earlier, *exact) if dim in exact and dim in scaled]
        if size == self._size:
            found = exact or changed or earlier or [dim for dim in scaled if lengths[dim] % size == 0]
        else:
            found = exact or scaled or changed or earlier
        self.batch_dim = next((dim for dim in found if dim < len(lengths)), None)
        self.is_proportional = self.batch_dim in scaled

    def _other_lengths(self, lengths: Shape, size: float) -> list[float]:
        """Return the possible padded lengths. Shifted labels are one shorter than their batch."""
        found = [length / size if dim == self.batch_dim else length for dim, length in enumerate(lengths)]
        return [length + shift for length in found for shift in (0, 1) if length > 1]

    def _record_densities(self, densities: list[float], size: float) -> None:
        density = sum(densities) / len(densities)
        self._is_rectangular &= all(each.is_integer() for each in densities)
        self.is_density_changed = bool(self._density) and not is_close(density, self._density)
        self.is_padding_changed = self.is_density_changed and self._is_rectangular
        self._density = density
        if size >= self._size:
            self._full_density = max(self._full_density, density)
        else:
            self._sum_of_densities += density
            self._num_smaller += 1


class LoopHistory:
    """Finds out whether the terms of one form come from a loop over the samples.

    Attributes:
        is_per_sample: Whether their number is proportional to the batch size.
        is_irregular: Whether their number may depend on the batch size in another way.
        own_scalars: The indices of the multipliers, followed by the divisors, that have differed between the terms of a batch.
    """

    def __init__(self) -> None:
        self.is_per_sample = self.is_irregular = False
        self.own_scalars: set[int] = set()
        self._size = self._number = 0.0
        self._spans_batch = True

    def record(self, terms: list[Term], number: float, size: float) -> None:
        """Record a step, given the terms of its first batch and their mean number in a batch."""
        self._spans_batch &= size in terms[0].lengths
        is_multiple = not self._spans_batch and is_close(number / size, round(number / size))
        if self._size and size != self._size:
            self.is_per_sample = is_multiple and is_close(number * self._size, self._number * size)
            self.is_irregular = number != self._number
        elif not self._size:
            self.is_irregular = is_multiple and size > 1
        if is_multiple:
            columns = zip(*((*term.multipliers, *term.divisors) for term in terms), strict=True)
            self.own_scalars |= {
                index for index, row in enumerate(columns) if len({each.magnitude for each in row}) > 1
            }
        if size > self._size:
            self._size, self._number = size, number


def divisor_of(term: Term) -> float:
    return math.prod(each.magnitude for each in term.divisors)


def _counts(term: Term) -> tuple[float, ...]:
    return (*term.lengths[:1], math.prod(term.lengths)) if term.count is None else (float(term.count),)


def _denominator(term: Term) -> float:
    averaged = (length for length, is_mean in zip(term.lengths, term.are_averaged, strict=True) if is_mean)
    return float(math.prod(averaged) if term.count is None else term.count) * divisor_of(term)
