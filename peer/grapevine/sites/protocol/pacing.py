"""Keeps the scripts of a gossip algorithm at the same step, without a leader: a slower peer takes a smaller shard of each batch.

Each peer calculates its shard from the speeds in the records of all. While a new speed spreads, two shards can overlap or leave a gap.
A blocking ring all-gathers the speeds in each step instead, so its shards cover each batch exactly (`common_shard`).
"""

from collections import deque
from collections.abc import Mapping
from statistics import median
from typing import Final, NamedTuple

from grapevine.balancing.shards import WHOLE, ShardRange, assign_shards
from grapevine.members.loop_progress import LoopProgress

#: The speed is the median of this many steps, so that an evaluation does not change it.
RECENT: Final = 15
#: A new speed is published if it differs by more than this fraction.
TOLERANCE: Final = 0.12
#: A peer that is behind the others tries to catch up within this many seconds. For that, it at most halves its shard.
CATCH_UP_SECONDS: Final = 3.0
#: The steps of this many rounds are remembered, to compare them with older records of other peers.
MAX_ROUNDS: Final = 4096


class Pace(NamedTuple):
    """A member's input to `common_shard`.

    Attributes:
        speed: Its `Pacing.speed`.
        num_ahead: How many batches its loaders have requested in advance. Their shards can't change any more.
    """

    speed: float = 0.0
    num_ahead: int = 0


def common_shard(peer: int, paces: Mapping[int, Pace], batch_size: int, min_samples: int) -> tuple[ShardRange, int]:
    """Return a peer's shard, and the number of batches after which all peers switch to their new shards.

    A peer that is not in `paces` computes full batches. That does not change the mean gradient of the others.
    """
    if peer not in paces:
        return WHOLE, 0
    delay = max(0, *(each.num_ahead for each in paces.values()))
    if batch_size < 2 * min_samples:
        return WHOLE, delay
    speeds = _completed({j: max(each.speed, 0.0) for j, each in paces.items()})
    return assign_shards(speeds, batch_size, min_samples, to_measure=speeds)[peer], delay


def _completed(speeds: Mapping[int, float]) -> dict[int, float]:
    """Return the speeds sorted by peer, with the median in place of unknown ones."""
    usual = median([speed for speed in speeds.values() if speed] or [1.0])
    return {j: speeds[j] or usual for j in sorted(speeds)}


class Pacing:
    """Measures one peer's throughput, and sizes its shard accordingly.

    Args:
        local_steps: The number of steps in a full round.

    Attributes:
        speed: The published speed, in whole batches per second; 0: unknown.
    """

    def __init__(self, peer: int, local_steps: int) -> None:
        self.speed = 0.0
        self._peer, self._local_steps = peer, local_steps
        self._recent: deque[tuple[float, float]] = deque(maxlen=RECENT)  # (the fraction of a batch, seconds)
        self._whole_seconds = 0.0
        self._steps_in: dict[int, int] = {}

    def measure(self, fraction: float, seconds: float) -> None:
        """Record that a step with this fraction of a batch took this long."""
        if fraction > 0 and seconds > 0:
            self._recent.append((fraction, seconds))
            if wholes := [seconds for fraction, seconds in self._recent if fraction == 1]:
                self._whole_seconds = median(wholes)

    def reach(self, round: int, steps: int) -> None:
        """Record how many steps the script has made before this round."""
        self._steps_in.setdefault(round, steps)
        if len(self._steps_in) > MAX_ROUNDS:
            del self._steps_in[next(iter(self._steps_in))]

    def update_speed(self, steps: int, others: Mapping[int, LoopProgress]) -> None:
        """Calculate `speed`. It is lower than the measured one while this peer is behind."""
        if not self._recent:
            return
        speed = median(fraction / seconds for fraction, seconds in self._recent)
        step_seconds = median(seconds for _, seconds in self._recent)
        if self._whole_seconds:  # if smaller shards are no faster, the peer must not get ever smaller ones
            speed = max(speed, 0.5 / max(self._whole_seconds, step_seconds))
        lag = max((each.steps - self._steps_in.get(each.round, steps) for each in others.values()), default=0)
        speed /= min(1 + max(lag - 2 * self._local_steps, 0) * step_seconds / CATCH_UP_SECONDS, 2)
        if abs(speed - self.speed) > TOLERANCE * self.speed:
            self.speed = speed

    def speeds(self, others: Mapping[int, LoopProgress]) -> dict[int, float]:
        """Return the speeds of all peers that compute, this one included. Unknown ones count as average."""
        speeds = {j: each.speed for j, each in others.items() if not each.is_skipping} | {self._peer: self.speed}
        return _completed(speeds)

    @property
    def step_seconds(self) -> float | None:
        return median(seconds for _, seconds in self._recent) if self._recent else None

    def part(self, speeds: Mapping[int, float], batch_size: int, min_samples: int) -> ShardRange:
        """Return the shard of this peer in its next batches.

        Args:
            batch_size: The global batch size, or 0 if the batches can't be sharded.
        """
        if batch_size < 2 * min_samples:
            return WHOLE
        parts = assign_shards(speeds, batch_size, min_samples, to_measure=speeds)
        if (part := parts[self._peer]).size:
            return part
        first = min(round(part.start * batch_size), batch_size - min_samples)  # there are more peers than samples
        return ShardRange(first / batch_size, (first + min_samples) / batch_size)
