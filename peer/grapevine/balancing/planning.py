"""Decides how many machines make the next steps together, and which part of each batch every one of them computes.

**Parts** follow the speeds, so that all machines finish at the same time. The speed of a machine is the median of its last steps, so a
single slow step does not count.

**Number of machines.** An all-reduce takes time, so with short steps one machine alone can be faster. `Team` compares the measured duration
of the common steps with the time that the fastest machine needs for a whole batch.

**Slow links.** With a large model, a single exchange can cost more than all machines gain. So `Links` measures the link of a machine with a
few bytes before this machine takes part.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping
from itertools import pairwise
from typing import Final

from grapevine.allreduce.decision import WireName
from grapevine.balancing.medians import median, median_low
from grapevine.balancing.shards import Part

#: The speed of a machine is the median of so many steps.
STEPS_OF_SPEED: Final = 9
#: A machine gets samples until it was measured so many times, because its first step can be slow. If it has none after that, it is measured
#: again after so many steps.
MIN_MEASURED: Final = 2
RETRY_STEPS: Final = 200
#: The lowest and the highest speed that a machine can report, in samples per second.
RATES: Final = (1e-9, 1e12)
#: A step waits for messages that always take long, but at most for so many seconds.
MAX_DELAY: Final = 1.0
#: The parts change if a step would otherwise take so much longer, as a fraction.
IMBALANCE: Final = 0.05
#: A team of machines is measured for at least so many steps and seconds. A few steps are enough if they take longer than the last number.
TEAM_STEPS: Final = 20
TEAM_SECONDS: Final = 0.5
FEW_STEPS: Final = 3
FEW_SECONDS: Final = 5.0
#: So many steps are enough if each of them is slower than a step of one machine alone.
CLEAR_STEPS: Final = 5
#: The first steps of a team do not count, because a new size of batches is slower at first.
TEAM_WARM_UP: Final = 3
#: One machine continues alone if a single exchange takes so many times as long as its whole step alone, and so many seconds at least.
HOPELESS: Final = 2.0
HOPELESS_SECONDS: Final = 2.0
#: A machine behind a slow link is useful if its step alone takes at most this fraction of a step of the others.
USEFUL: Final = 0.7
#: The machines continue together if they are so many times as fast as the fastest one alone.
GAIN: Final = 1.1
#: The resting machines return if a step alone takes so many times as long as their common steps did.
RETURN_GAIN: Final = 1.25
#: After so many seconds, all machines take part again, because the conditions may have changed. The pause doubles each time, up to the
#: limit. The others also get the present state then, unless their links are too slow. The pause is at least so many times as long as
#: the last attempt has cost.
RETRY_SECONDS: Final = 15.0
MAX_RETRY_SECONDS: Final = 60.0
RETRY_COST: Final = 50.0
#: If the steps were never measured with them, they return when a step has become so many times as long.
LONGER: Final = 3.0
#: A machine alone reports many steps at once. At most so many of them count.
MAX_COUNT: Final = 1000
#: To copy the state to one machine that has rested costs about as much as so many exchanges of a large vector.
COPY_COST: Final = 10.0

#: Vectors are sent with fewer bits if the links transfer fewer bytes in a second, and if this takes more than a part of a step. The
#: decision is based on so many steps, or on one exchange that takes longer than so many seconds.
SLOW_BYTES: Final = 60e6
SENDING: Final = 0.1
STEPS_OF_WIRE: Final = 3
WIRE_SECONDS: Final = 2.0
#: Smaller vectors are always sent as they are. Their time consists of delays, which have nothing to do with their size.
MIN_ROUNDED: Final = 1 << 18
#: A link is measured if the gradient has so many elements, with so many messages of so many elements. After each rest, the messages are
#: twice as large, up to the limit, because a connection over a long distance begins slowly.
MIN_PROBED: Final = 1 << 21
NUM_PROBES: Final = 13
PROBE_ELEMENTS: Final = 1 << 15
MAX_PROBE_ELEMENTS: Final = 1 << 17
#: So many of these messages give one measurement.
PROBES_OF_RATE: Final = 4


class Speeds:
    """Measures the speeds of the machines, and the delays of their links."""

    def __init__(self) -> None:
        self._rates: dict[int, deque[float]] = {}
        self._delays: dict[int, deque[float]] = {}
        self._unfinished: set[int] = set()  # machines that have not finished their last part
        self._num_measured: Counter[int] = Counter()
        self._num_empty: Counter[int] = Counter()  # steps without a sample since the last measurement

    def add(self, machine: int, samples: float, seconds: float) -> None:
        """Record that a machine has computed so many samples in this time."""
        if self._num_empty.pop(machine, 0) >= RETRY_STEPS:
            self.forget(machine)
        self._num_measured[machine] += 1
        self._unfinished.discard(machine)
        rates = self._rates.setdefault(machine, deque(maxlen=STEPS_OF_SPEED))
        rates.append(min(max(max(samples, 0.5) / max(seconds, 1e-6), RATES[0]), RATES[1]))

    def add_unfinished(self, machine: int, samples: float, seconds: float) -> None:
        """Record that a machine has not finished so many samples in this time. The first time, it may only have been paused."""
        if machine in self._unfinished:
            self.forget(machine)
            self.add(machine, samples, seconds)
        self._unfinished.add(machine)

    def add_empty(self, machine: int) -> None:
        """Record that a machine has made a step without a sample."""
        self._num_empty[machine] += 1

    def to_measure(self, machines: Iterable[int]) -> list[int]:
        """Return those of these machines that may be faster than they seem."""
        return [i for i in machines if self._num_measured[i] < MIN_MEASURED or self._num_empty[i] >= RETRY_STEPS]

    def forget(self, machine: int) -> None:
        """Handle that the speed of a machine has changed."""
        self._rates.pop(machine, None)

    def leave(self, machine: int) -> None:
        """Handle that a machine has left. Another one can get its number."""
        self.forget(machine)
        self._unfinished.discard(machine)
        del self._num_measured[machine], self._num_empty[machine]

    def limit(self, machine: int, team: Iterable[int]) -> None:
        """Handle a machine that has rested. It was not faster than the team, but all steps may have become longer since then."""
        if machine in self._rates and (speeds := self.of(list(team))):
            self._rates[machine] = deque([min(self.of([machine])[machine], max(speeds.values()))], STEPS_OF_SPEED)

    def of(self, machines: Iterable[int]) -> dict[int, float]:
        """Return the speeds of these machines in samples per second. A machine without a measurement gets the mean of the others."""
        known = {machine: median(self._rates[machine]) for machine in machines if self._rates.get(machine)}
        usual = sum(known.values()) / len(known) if known else 1.0
        return {machine: known.get(machine, usual) for machine in machines}

    def add_delay(self, machine: int, seconds: float) -> None:
        """Record how long the messages for a step have travelled to a machine and back."""
        self._delays.setdefault(machine, deque(maxlen=STEPS_OF_SPEED)).append(max(seconds, 0.0))

    def delay(self, machine: int) -> float:
        """Return how long the messages for a step usually travel, at most MAX_DELAY."""
        delays = self._delays.get(machine)
        return min(median(delays), MAX_DELAY) if delays else 0.0


class Links:
    """Measures how fast the lead receives bytes from each machine."""

    def __init__(self) -> None:
        self._num_bytes = 0  # from all machines, because they may share the link of the lead
        self._marks: dict[int, list[tuple[float, int]]] = {}
        self._rates: dict[int, float] = {}

    def add(self, machine: int, num_bytes: int, num_left: int, now: float) -> None:
        """Record a `Probe`. The result is the median of several measurements, because a busy process delays some messages."""
        self._num_bytes += num_bytes
        if num_left == NUM_PROBES - 1:
            self._marks[machine] = []
        if machine in self._marks and not num_left % PROBES_OF_RATE:
            marks = self._marks[machine] = [*self._marks[machine][-NUM_PROBES:], (now, self._num_bytes)]
            if not num_left:
                rates = (max(new - old, 1) / max(end - start, 1e-6) for (start, old), (end, new) in pairwise(marks))
                self._rates[machine] = median(rates)

    def rate(self, machine: int) -> float:
        """Return the bytes per second of the link to a machine. Infinite: it is not measured."""
        return self._rates.get(machine, math.inf)

    def seconds(self, machine: int, num_elements: int) -> float:
        """Return how long the machine needs at least to send a gradient with 8 bits for each value. 0: its link is not known to be slow."""
        rate = self.rate(machine)
        return num_elements / rate if rate < SLOW_BYTES else 0.0

    def forget(self, machine: int) -> None:
        self._rates.pop(machine, None)


def imbalance(
    parts: Mapping[int, Part], best: Mapping[int, Part], speeds: Mapping[int, float], batch_size: int
) -> float:
    """Return how much longer a step takes with these parts than with the best ones, as a fraction. Infinite: they give samples to other
    machines. batch_size: 0 if it is unknown. Otherwise whole samples count, because the parts may be made for another size."""
    own, wanted = (
        {i: len(range(batch_size)[part.of(batch_size)]) if batch_size else part.size for i, part in each.items()}
        for each in (parts, best)
    )
    if own.keys() != wanted.keys() or any(bool(own[i]) != bool(wanted[i]) for i in own):
        return math.inf
    present, shortest = (max(size / speeds[i] for i, size in each.items()) for each in (own, wanted))
    return present / shortest - 1


class Team:
    """Decides whether all machines make the steps, or the fastest one alone.

    alone_seconds: how long machines have needed for a step alone. at_most: an upper limit of this time, from the speed with which the
    fastest machine computes its shards. can_shrink: whether one machine may continue alone."""

    def __init__(self) -> None:
        self.alone_seconds: dict[int, float] = {}
        self.at_most = math.inf
        self.can_shrink = True
        self._steps: list[tuple[float, float]] = []  # the duration of each, and `at_most`
        self._pause = RETRY_SECONDS
        self._retry_at: float | None = None  # None: no machine is known to rest
        self._too_long = math.inf  # with such steps, the resting machines return at once

    def is_hopeless(self, exchanging: float) -> bool:
        """Return whether an all-reduce of so many seconds can't make the steps shorter, no matter how many machines take part."""
        return exchanging > max(HOPELESS_SECONDS, HOPELESS * min([self.at_most, *self.alone_seconds.values()]))

    def add(
        self, size: int, num_all: int, seconds: float, now: float, exchanging: float = 0.0, count: int = 1
    ) -> int | None:
        """Record a step of `size` machines. Return 1 or `num_all` if so many machines make the next steps, or None if nothing changes.

        num_all: the number of machines, including those that rest. seconds: the duration of the step. exchanging: how long the all-reduce
        of a large vector takes. count: for how many such steps this one stands."""
        if self._retry_at is not None:
            self._steps.append((seconds, self.at_most))
            return num_all if self._must_return(size, now >= self._retry_at) else None
        self._steps += [(seconds, self.at_most)] * min(count, MAX_COUNT)
        may_shrink = size > 1 and self.can_shrink
        is_hopeless = may_shrink and self.is_hopeless(exchanging)
        counted = self._steps[-1:] if is_hopeless else self._steps[TEAM_WARM_UP:]
        if not counted:
            return None
        durations, limits = zip(*counted, strict=True)
        duration, alone = median_low(durations), min([median(limits), *self.alone_seconds.values()])
        num_enough, enough = (FEW_STEPS, FEW_SECONDS) if len(counted) < TEAM_STEPS else (TEAM_STEPS, TEAM_SECONDS)
        is_clear = is_hopeless or (may_shrink and len(counted) >= CLEAR_STEPS and min(durations) > alone)
        if not is_clear and (len(counted) < num_enough or sum(durations) < enough):
            return None
        num_steps, self._steps = len(self._steps), []
        if may_shrink and GAIN * duration > alone:
            # Only usual steps count, and not an evaluation or a fault during the measurement.
            cost = num_steps * (duration - alone) + COPY_COST * (num_all - 1) * exchanging
            self._retry_at, self._too_long = now + max(self._pause, RETRY_COST * cost), RETURN_GAIN * duration
            return 1
        if size == 1:
            self._set_alone(duration)
        if size < num_all:
            cost = COPY_COST * (num_all - size) * exchanging
            self._retry_at, self._too_long = now + max(self._pause, RETRY_COST * cost), LONGER * duration
        return None

    def _must_return(self, size: int, is_due: bool) -> bool:
        """Return whether the resting machines must take part again. is_due: whether their pause is over."""
        del self._steps[:-STEPS_OF_SPEED]
        durations = [seconds for seconds, _ in self._steps]
        is_measured = len(durations) == STEPS_OF_SPEED
        if not (is_due or (is_measured and min(durations) > self._too_long)):
            return False
        if size == 1 and is_measured:
            self._set_alone(median(durations))
        self._pause = min(2 * self._pause, MAX_RETRY_SECONDS)
        self.reset()
        return True

    def _set_alone(self, seconds: float) -> None:
        """Correct `alone_seconds`, because the fastest machine needs so long now."""
        fastest = min(self.alone_seconds.values(), default=0.0)
        self.alone_seconds = {
            machine: old * max(seconds, 1e-9) / fastest for machine, old in self.alone_seconds.items()
        }

    def reset(self) -> None:
        """Measure anew. Call this when a machine has joined or left."""
        self._steps.clear()
        self._retry_at = None


def fastest_of(speeds: Mapping[int, float], copies: Collection[int] = ()) -> int:
    """Return the fastest machine. If several have similar speeds, return the one with the lowest number.

    copies: further processes of a machine, whose output nobody sees. They rest first."""
    fastest = max(speeds.values())
    return min(speeds, key=lambda machine: (machine in copies, -round(8 * speeds[machine] / fastest), machine))


class Wire:
    """Chooses the format in which machines send large vectors. It is `fp32`, or `int8` on slow links.

    Rounding takes time too, so `int8` stays only if the exchanges get shorter. has_slow_links: the user has said so, and nothing is
    measured; None: the user forbids `int8`."""

    def __init__(self, *, has_slow_links: bool | None = False) -> None:
        self._name: WireName = "int8" if has_slow_links else "fp32"
        self._seconds: deque[tuple[float, float]] = deque(maxlen=STEPS_OF_WIRE)
        self._exact_seconds: float | None = None  # how long an exchange with `fp32` has taken
        self._is_decided = has_slow_links is not False

    def format(self, num_elements: int) -> WireName:
        """Return the format of a vector with so many elements."""
        return self._name if num_elements >= MIN_ROUNDED else "fp32"

    def expect(self, seconds: float, step_seconds: float) -> None:
        """Begin with `int8` if an exchange with `fp32` would take too long. seconds: how long a slow link would need for it."""
        if self._exact_seconds is None and not self._is_decided and seconds > max(WIRE_SECONDS, SENDING * step_seconds):
            self._name, self._exact_seconds = "int8", seconds
            self._seconds.clear()

    def add(self, num_elements: int, seconds: float, step_seconds: float) -> float:
        """Record how long the machines have exchanged vectors, and how long the whole step has taken. Return how many seconds the next
        exchange is expected to take."""
        self._seconds.append((seconds, step_seconds))
        is_measured = len(self._seconds) == STEPS_OF_WIRE or seconds > WIRE_SECONDS
        if self._is_decided or num_elements < MIN_ROUNDED or not is_measured:
            return seconds
        sending, whole = (median(column) for column in zip(*self._seconds, strict=True))
        if self._exact_seconds is not None:
            self._name, self._is_decided = "int8" if sending < self._exact_seconds else "fp32", True
        elif num_elements * 4 / max(sending, 1e-6) < SLOW_BYTES and sending > SENDING * whole:
            self._name, self._exact_seconds = "int8", sending
            self._seconds.clear()
            return seconds / 4
        return seconds
