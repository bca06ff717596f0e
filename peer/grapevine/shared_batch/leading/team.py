"""Decides how many peers run the next steps together.

An all-reduce takes time, so with short steps one peer alone can be faster. `Team` compares the measured duration of the sharded steps with
the time that the fastest peer needs for a whole batch.
"""

import math
from collections.abc import Collection, Mapping
from statistics import median, median_low
from typing import Final

from grapevine.shared_batch.leading.speeds import STEPS_OF_SPEED

#: A set of active peers is measured for at least TEAM_STEPS steps and TEAM_SECONDS, or for at least FEW_STEPS steps and FEW_SECONDS.
TEAM_STEPS: Final = 20
TEAM_SECONDS: Final = 0.5
FEW_STEPS: Final = 3
FEW_SECONDS: Final = 5.0
#: This many steps are enough if each of them is slower than a step of one peer alone.
CLEAR_STEPS: Final = 5
#: The first steps after the active peers change do not count, because a new batch size is slower at first.
TEAM_WARM_UP: Final = 3
#: Fall back to one peer at once if an all-reduce takes longer than both HOPELESS unsharded steps and HOPELESS_SECONDS.
HOPELESS: Final = 2.0
HOPELESS_SECONDS: Final = 2.0
#: A peer behind a slow link is useful if its step alone takes at most this fraction of a step of the others.
USEFUL: Final = 0.7
#: The peers keep sharding if they reach this speedup over the fastest one alone.
GAIN: Final = 1.1
#: The idle peers return if a step alone takes this many times as long as the sharded steps did.
RETURN_GAIN: Final = 1.25
#: Idle peers rejoin after RETRY_SECONDS, because conditions may have changed. They then get the current state, unless their links are too
#: slow. The interval doubles up to MAX_RETRY_SECONDS, but is at least RETRY_COST times the time that the last attempt cost.
RETRY_SECONDS: Final = 15.0
MAX_RETRY_SECONDS: Final = 60.0
RETRY_COST: Final = 50.0
#: Idle peers that were never measured in a sharded step rejoin when the step time grows by this factor.
LONGER: Final = 3.0
#: A peer that trains alone reports many steps in one message. At most this many of them count.
MAX_COUNT: Final = 1000
#: To copy the state to one peer that was idle costs about as much as this many exchanges of a large vector.
COPY_COST: Final = 10.0


class Team:
    """Decides whether all peers run the steps, or the fastest one alone.

    Attributes:
        alone_seconds: How long peers have needed for a step alone.
        at_most: An upper limit of this time, from the speed with which the fastest peer computes its shards.
        can_shrink: Whether one peer may continue alone.
        num_prefetched: The largest number of batches that a loader has requested in advance. They keep the shards of the previous plan, so
            their steps do not count.
    """

    def __init__(self) -> None:
        self.alone_seconds: dict[int, float] = {}
        self.at_most = math.inf
        self.can_shrink = True
        self.num_prefetched = 0
        self._steps: list[tuple[float, float]] = []  # the duration of each, and `at_most`
        self._pause = RETRY_SECONDS
        self._retry_at: float | None = None  # None: no peer is known to be idle
        self._too_long = math.inf  # with such steps, the idle peers return immediately

    def is_hopeless(self, exchanging: float) -> bool:
        """Return whether an all-reduce of this many seconds can't make the steps shorter, no matter how many peers participate."""
        return exchanging > max(HOPELESS_SECONDS, HOPELESS * min([self.at_most, *self.alone_seconds.values()]))

    def add(
        self, size: int, num_all: int, seconds: float, now: float, exchanging: float = 0.0, count: int = 1
    ) -> int | None:
        """Record a step of `size` peers. Return 1 or `num_all` if this many peers run the next steps, or None if nothing changes.

        Args:
            num_all: The number of peers, including those that are idle.
            seconds: The duration of the step.
            exchanging: How long the all-reduce of a large vector takes.
            count: How many such steps this one represents.
        """
        if self._retry_at is not None:
            self._steps.append((seconds, self.at_most))
            return num_all if self._must_return(size, now >= self._retry_at) else None
        self._steps += [(seconds, self.at_most)] * min(count, MAX_COUNT)
        may_shrink = size > 1 and self.can_shrink
        is_hopeless = may_shrink and self.is_hopeless(exchanging)
        counted = self._steps[-1:] if is_hopeless else self._steps[TEAM_WARM_UP + self.num_prefetched :]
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
        """Return whether the idle peers must participate again.

        Args:
            is_due: Whether their pause is over.
        """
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
        """Update `alone_seconds` from the fastest peer's current step time."""
        fastest = min(self.alone_seconds.values(), default=0.0)
        self.alone_seconds = {peer: old * max(seconds, 1e-9) / fastest for peer, old in self.alone_seconds.items()}

    def reset(self) -> None:
        """Measure again. Call this when a peer has joined or left."""
        self._steps.clear()
        self._retry_at = None


def fastest_of(speeds: Mapping[int, float], secondaries: Collection[int] = ()) -> int:
    """Return the fastest peer. If several have similar speeds, return the one with the lowest id.

    Args:
        secondaries: Secondary processes of a host, whose output is hidden. They go idle first.
    """
    fastest = max(speeds.values())
    return min(speeds, key=lambda peer: (peer in secondaries, -round(8 * speeds[peer] / fastest), peer))
