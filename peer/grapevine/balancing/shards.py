"""Divides each batch among the machines of a cluster, in proportion to their speeds. So all of them finish at the same time.

Samples can't be cut. So a machine gets none if it would need longer for one than the others need for theirs.

On a GPU, each new size of a part costs time: cuDNN tunes its kernels for it, and `torch.compile` may compile again. Matrix units also
prefer multiples of 8. So the parts are multiples of the largest power of two that costs almost no time, which makes the same sizes recur.
And `Divisions` returns to earlier sizes, and accepts new ones only for a lasting imbalance.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Final, Generic, NamedTuple, TypeVar

#: Parts are multiples of this number or of a larger power of two, if a step then takes at most this fraction longer.
MULTIPLE: Final = 8
ROUNDING_COST: Final = 0.04
#: So many earlier divisions are remembered. A new one is used when the present one has lost this fraction of a step for each of them.
MAX_DIVISIONS: Final = 8
NEW_DIVISION_STEPS: Final = 0.75

T = TypeVar("T")


class Part(NamedTuple):
    """The part of each batch that one machine computes: from the fraction `start` to the fraction `stop`, both from 0 to 1.

    The parts of all machines touch each other and cover the batch, so together they use each sample once."""

    start: float = 0.0
    stop: float = 1.0

    @property
    def size(self) -> float:
        """The fraction of the batch."""
        return self.stop - self.start

    def of(self, length: int) -> slice:
        """Return which samples of a batch with so many samples belong to this part. The result can be empty."""
        return slice(round(self.start * length), round(self.stop * length))


#: The part of a machine that computes whole batches.
WHOLE = Part()
#: The part of a machine that computes no samples.
EMPTY = Part(0.0, 0.0)


class Share(NamedTuple):
    """What one machine must know of a `Plan`. It computes this part of each batch, after `delay` more batches.

    speed: as a fraction of that of the fastest machine; 0: the plan has no part for it. num_machines: how many machines make the steps.
    link_seconds: the values of `Plan.too_far`. lacking: the sum of 1 - speed over all measured machines; 0 if they are equally fast."""

    part: Part = WHOLE
    delay: int = 0
    speed: float = 1.0
    num_machines: int = 1
    link_seconds: tuple[float, ...] = ()
    lacking: float = 0.0
    round_trip: float = 0.0  # as in `Pace`; only with gossip


def divide(
    speeds: Mapping[int, float], batch_size: int = 0, min_samples: int = 1, to_measure: Iterable[int] = ()
) -> dict[int, Part]:
    """Return the part of each machine, so that the last one finishes as soon as possible, up to ROUNDING_COST.

    speeds: samples per second, above 0, by the number of the machine. batch_size: the parts of such a batch are whole samples; 0:
    unknown. min_samples: a part has so many or none. to_measure: machines that get the smallest part even if they delay the step. Together,
    they get at most half of the batch."""
    sizes = speeds
    if batch_size:
        counts = _round_counts(speeds, batch_size, min_samples)
        idle = [machine for machine in to_measure if not counts.get(machine)][: batch_size // (2 * min_samples)]
        if idle:
            others = {machine: speeds[machine] for machine, count in counts.items() if count}
            counts = _useful_counts(others, batch_size - len(idle) * min_samples, min_samples)
        sizes = {machine: min_samples if machine in idle else counts.get(machine, 0) for machine in speeds}
    total = sum(sizes.values())
    stops = [stop / total for stop in accumulate(sizes.values())]
    stops[-1] = 1.0  # the division may round
    return {machine: Part(start, stop) for machine, start, stop in zip(speeds, [0.0, *stops], stops, strict=False)}


def _round_counts(speeds: Mapping[int, float], batch_size: int, min_samples: int) -> dict[int, int]:
    """Like `_useful_counts`, but with round numbers if these are almost as good, and give samples to the same machines."""
    exact = _useful_counts(speeds, batch_size, min_samples)
    working = {machine: speeds[machine] for machine, count in exact.items() if count}
    limit = (1 + ROUNDING_COST) * max(exact[machine] / speed for machine, speed in working.items())
    unit = batch_size & -batch_size  # the largest power of two that divides it
    while unit >= MULTIPLE:
        counts = {machine: unit * count for machine, count in _count_samples(working, batch_size // unit).items()}
        if all(count >= min_samples and count / speeds[machine] <= limit for machine, count in counts.items()):
            return counts
        unit //= 2
    return exact


def _useful_counts(speeds: Mapping[int, float], batch_size: int, min_samples: int) -> dict[int, int]:
    """Like `_count_samples`, but a machine whose part would be too small gets min_samples or none, whichever ends the step sooner."""
    counts = _count_samples(speeds, batch_size)
    if not any(0 < count < min_samples for count in counts.values()):
        return counts
    fastest = sorted(speeds, key=lambda machine: -speeds[machine])
    best, best_seconds = {fastest[0]: batch_size}, math.inf
    for size in range(min(len(fastest), batch_size // min_samples), 0, -1):
        counts = _clamped_counts({machine: speeds[machine] for machine in fastest[:size]}, batch_size, min_samples)
        seconds = max(count / speeds[machine] for machine, count in counts.items())
        if seconds <= best_seconds:
            best, best_seconds = counts, seconds
        if min_samples / speeds[fastest[size - 1]] < seconds:  # the slowest machine does not delay the step
            break
    return best


def _clamped_counts(speeds: Mapping[int, float], batch_size: int, min_samples: int) -> dict[int, int]:
    """Like `_count_samples`, but each machine gets at least min_samples. The batch must be large enough for that."""
    counts = _count_samples(speeds, batch_size)
    clamped = {machine: min_samples for machine, count in counts.items() if count < min_samples}
    if not clamped:
        return counts
    others = {machine: speed for machine, speed in speeds.items() if machine not in clamped}
    return clamped | _clamped_counts(others, batch_size - sum(clamped.values()), min_samples)


def _count_samples(speeds: Mapping[int, float], batch_size: int) -> dict[int, int]:
    """Round all parts down. Then give each remaining sample to the machine that finishes it first."""
    total = sum(speeds.values())
    counts = {machine: int(batch_size * (speed / total)) for machine, speed in speeds.items()}
    ends = sorted(((counts[machine] + 1) / speed, machine) for machine, speed in speeds.items())
    for _ in range(batch_size - sum(counts.values())):
        _, machine = ends[0]
        counts[machine] += 1
        heapq.heapreplace(ends, ((counts[machine] + 1) / speeds[machine], machine))
    return counts


class Divisions(Generic[T]):
    """Decides when the division of a batch changes. tolerance: a division is good if a step takes at most this fraction longer than with
    the best one."""

    def __init__(self, tolerance: float) -> None:
        self._tolerance = tolerance
        self._earlier: deque[T] = deque(maxlen=MAX_DIVISIONS)
        self._lost = 0.0  # steps, since the division was last good

    def choose(self, present: T, best: T, excess: Callable[[T], float]) -> T:
        """Return the division for the next step. excess: returns the fraction by which a division is slower than the best one; infinite
        if it must not be used."""
        if (loss := excess(present)) <= self._tolerance:
            self._lost = 0.0
            return present
        self._lost += loss
        usable = [each for each in self._earlier if excess(each) < math.inf]
        chosen = min(usable, key=excess, default=present)
        if excess(chosen) > self._tolerance:
            if self._lost < NEW_DIVISION_STEPS * max(len(usable), 1):
                return present
            chosen = best
        self._lost = 0.0
        for each in (present, chosen):
            if each in self._earlier:
                self._earlier.remove(each)
            self._earlier.append(each)
        return chosen


class PartSchedule:
    """The parts of this machine, now and later.

    part: the part now. num_late: in how many of the next steps it is left out, because this machine is late."""

    def __init__(self) -> None:
        self.part = WHOLE
        self.num_late = 0
        self._is_left_out = False  # in the present step
        self._next: deque[tuple[int, Part]] = deque()

    def add(self, part: Part, first: int) -> None:
        """Use this part from the training batch number `first` on, instead of the parts that were planned for these batches."""
        while self._next and self._next[-1][0] >= first:
            self._next.pop()
        self._next.append((first, part))

    def next_part(self, number: int, length: int, is_first_of_step: bool) -> Part | None:
        """Return the part of the training batch with this number; None: the batch is too small to be divided."""
        while is_first_of_step and self._next and self._next[0][0] <= number:
            self.part = self._next.popleft()[1]
        if is_first_of_step:
            self._is_left_out, self.num_late = self.num_late > 0, max(self.num_late - 1, 0)
        if self._is_left_out:
            return EMPTY
        return self.part if length > 1 else None
