"""Shards each batch among heterogeneous peers in proportion to their throughput, so that all of them finish at the same time.

A peer gets no shard if it would need longer for a single sample than the other peers need for their shards.

On a GPU, each new shard size costs time: cuDNN tunes its kernels for it, and `torch.compile` may recompile. Tensor cores also prefer
multiples of 8. Shard sizes are therefore multiples of the largest power of two that barely slows the step, which makes the same sizes
recur. In addition, `ShardBalancer` prefers sizes that were used before, and accepts new ones only if an imbalance persists.
"""

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Final, NamedTuple

#: Shard sizes are multiples of this number or of a larger power of two, if a step then takes at most this fraction longer.
MULTIPLE: Final = 8
ROUNDING_COST: Final = 0.04
#: This many earlier splits are remembered. A new one is accepted once imbalance has cost this fraction of a step per usable one.
MAX_SPLITS: Final = 8
NEW_SPLIT_STEPS: Final = 0.75


class ShardRange(NamedTuple):
    """One peer's shard of each batch, as a range from `start` to `stop` in fractions of the batch.

    The ranges of all peers are adjacent and cover 0 to 1, so each sample is used exactly once.
    """

    start: float = 0.0
    stop: float = 1.0

    @property
    def size(self) -> float:
        """The fraction of the batch."""
        return self.stop - self.start

    def of(self, length: int) -> slice:
        """Return this shard's slice of a batch with `length` samples. The slice can be empty."""
        return slice(round(self.start * length), round(self.stop * length))


#: The shard of a peer that computes full batches.
WHOLE = ShardRange()
#: The shard of a peer that computes no samples.
EMPTY = ShardRange(0.0, 0.0)


class ShardAssignment(NamedTuple):
    """One peer's view of the leader's plan.

    Attributes:
        part: The peer's shard of each batch.
        delay: The number of batches before this shard takes effect.
        speed: The peer's throughput as a fraction of the fastest peer's, or 0 if the plan has no shard for it.
        num_peers: The number of peers that train.
        link_seconds: For each peer that was refused when it joined, the seconds that its link needs for a gradient, or 0.
        lacking: The sum of 1 - speed over all measured peers. It is 0 if they are equally fast.
    """

    part: ShardRange = WHOLE
    delay: int = 0
    speed: float = 1.0
    num_peers: int = 1
    link_seconds: tuple[float, ...] = ()
    lacking: float = 0.0
    round_trip: float = 0.0  # seconds to the farthest peer and back; only set with gossip


def assign_shards(
    speeds: Mapping[int, float], batch_size: int = 0, min_samples: int = 1, to_measure: Iterable[int] = ()
) -> dict[int, ShardRange]:
    """Return a shard for each peer such that the last peer finishes as early as possible, within `ROUNDING_COST`.

    Args:
        speeds: The positive throughput of each peer, in samples per second.
        batch_size: Shard boundaries fall between the samples of a batch of this size. 0 if the size is unknown.
        min_samples: A peer gets at least this many samples, or none.
        to_measure: Peers that get a minimal shard even if they delay the step. Together, they get at most half of the batch.
    """
    sizes = speeds
    if batch_size:
        counts = _round_counts(speeds, batch_size, min_samples)
        idle = [peer for peer in to_measure if not counts.get(peer)][: batch_size // (2 * min_samples)]
        if idle:
            others = {peer: speeds[peer] for peer, count in counts.items() if count}
            counts = _useful_counts(others, batch_size - len(idle) * min_samples, min_samples)
        sizes = {peer: min_samples if peer in idle else counts.get(peer, 0) for peer in speeds}
    total = sum(sizes.values())
    stops = [stop / total for stop in accumulate(sizes.values())]
    stops[-1] = 1.0  # the division may round
    return {peer: ShardRange(start, stop) for peer, start, stop in zip(speeds, [0.0, *stops], stops, strict=False)}


def _round_counts(speeds: Mapping[int, float], batch_size: int, min_samples: int) -> dict[int, int]:
    """Return shard sizes, rounded to multiples of a power of two if that is almost as fast and uses the same peers."""
    exact = _useful_counts(speeds, batch_size, min_samples)
    working = {peer: speeds[peer] for peer, count in exact.items() if count}
    limit = (1 + ROUNDING_COST) * max(exact[peer] / speed for peer, speed in working.items())
    unit = batch_size & -batch_size  # the largest power of two that divides it
    while unit >= MULTIPLE:
        counts = {peer: unit * count for peer, count in _count_samples(working, batch_size // unit).items()}
        if all(count >= min_samples and count / speeds[peer] <= limit for peer, count in counts.items()):
            return counts
        unit //= 2
    return exact


def _useful_counts(speeds: Mapping[int, float], batch_size: int, min_samples: int) -> dict[int, int]:
    """Return shard sizes in which a peer below the minimum gets `min_samples` or nothing, whichever ends the step sooner."""
    counts = _count_samples(speeds, batch_size)
    if not any(0 < count < min_samples for count in counts.values()):
        return counts
    fastest = sorted(speeds, key=lambda peer: -speeds[peer])
    best = {fastest[0]: batch_size}
    best_seconds = math.inf
    for size in range(min(len(fastest), batch_size // min_samples), 0, -1):
        counts = _clamped_counts({peer: speeds[peer] for peer in fastest[:size]}, batch_size, min_samples)
        seconds = max(count / speeds[peer] for peer, count in counts.items())
        if seconds <= best_seconds:
            best = counts
            best_seconds = seconds
        if min_samples / speeds[fastest[size - 1]] < seconds:  # the slowest peer does not delay the step
            break
    return best


def _clamped_counts(speeds: Mapping[int, float], batch_size: int, min_samples: int) -> dict[int, int]:
    """Return shard sizes of at least `min_samples` for every peer. The batch must be large enough for that."""
    counts = _count_samples(speeds, batch_size)
    clamped = {peer: min_samples for peer, count in counts.items() if count < min_samples}
    if not clamped:
        return counts
    others = {peer: speed for peer, speed in speeds.items() if peer not in clamped}
    return clamped | _clamped_counts(others, batch_size - sum(clamped.values()), min_samples)


def _count_samples(speeds: Mapping[int, float], batch_size: int) -> dict[int, int]:
    """Return proportional shard sizes. After rounding down, each remaining sample goes to the peer that would finish it first."""
    total = sum(speeds.values())
    counts = {peer: int(batch_size * (speed / total)) for peer, speed in speeds.items()}
    ends = sorted(((counts[peer] + 1) / speed, peer) for peer, speed in speeds.items())
    for _ in range(batch_size - sum(counts.values())):
        _, peer = ends[0]
        counts[peer] += 1
        heapq.heapreplace(ends, ((counts[peer] + 1) / speeds[peer], peer))
    return counts


class ShardBalancer[T]:
    """Decides when to rebalance the split of a batch among the peers, with hysteresis because new shard sizes are expensive.

    Args:
        tolerance: A split is kept if a step takes at most this fraction longer than with the best split.
    """

    def __init__(self, tolerance: float) -> None:
        self._tolerance = tolerance
        self._earlier: deque[T] = deque(maxlen=MAX_SPLITS)
        self._lost = 0.0  # the time lost since the split was last within the tolerance, in steps

    @property
    def is_losing_time(self) -> bool:
        """Whether the last choice kept a split that is outside the tolerance."""
        return self._lost > 0

    def choose(self, current: T, best: T, excess: Callable[[T], float]) -> T:
        """Return the split for the next step: the current one, an earlier one, or the best one.

        Args:
            current: The split in use.
            best: The optimal split for the latest measurements.
            excess: Returns the fraction by which a split is slower than the best one, or infinity if it must not be used.
        """
        loss = excess(current)
        if loss <= self._tolerance:
            self._lost = 0.0
            return current
        self._lost += loss
        usable = [each for each in self._earlier if excess(each) < math.inf]
        chosen = min(usable, key=excess, default=current)
        if excess(chosen) > self._tolerance:
            if self._lost < NEW_SPLIT_STEPS * max(len(usable), 1):
                return current
            chosen = best
        self._lost = 0.0
        for each in (current, chosen):
            if each in self._earlier:
                self._earlier.remove(each)
            self._earlier.append(each)
        return chosen


class ShardSchedule:
    """Tracks this peer's current shard and its scheduled changes, which take effect at step boundaries.

    Attributes:
        part: The current shard.
        num_late: The number of upcoming steps in which this peer computes nothing, so that it can catch up.
    """

    def __init__(self) -> None:
        self.part = WHOLE
        self.num_late = 0
        self._is_left_out = False  # in the current step
        self._next: deque[tuple[int, ShardRange]] = deque()

    @property
    def newest(self) -> ShardRange | None:
        """The shard that was scheduled last, or None if that is EMPTY."""
        part = self._next[-1][1] if self._next else self.part
        return None if part is EMPTY else part

    def add(self, part: ShardRange, first: int) -> None:
        """Schedule a shard from training batch number `first` on, replacing what was scheduled for these batches."""
        while self._next and self._next[-1][0] >= first:
            self._next.pop()
        self._next.append((first, part))

    def next_part(self, number: int, length: int, is_first_of_step: bool) -> ShardRange | None:
        """Return the shard of the training batch with this number and length, or None if the batch is too small to shard."""
        while is_first_of_step and self._next and self._next[0][0] <= number:
            self.part = self._next.popleft()[1]
        if is_first_of_step:
            self._is_left_out = self.num_late > 0
            self.num_late = max(self.num_late - 1, 0)
        if self._is_left_out:
            return EMPTY
        return self.part if length > 1 else None
