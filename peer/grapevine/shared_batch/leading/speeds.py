"""Measures each peer's throughput as the median of its last steps, so that a single slow step has no effect."""

import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from statistics import median
from typing import Final

from grapevine.balancing.shards import ShardRange

#: The speed of a peer is the median of this many steps.
STEPS_OF_SPEED: Final = 9
#: A peer gets samples until it was measured MIN_MEASURED times, because its first step can be slow. If its shard is empty after that, it is
#: measured again after RETRY_STEPS steps.
MIN_MEASURED: Final = 2
RETRY_STEPS: Final = 200
#: The lowest and the highest speed that a peer can report, in samples per second.
RATES: Final = (1e-9, 1e12)
#: The longest network delay, in seconds, that a step's deadline allows for.
MAX_DELAY: Final = 1.0
#: The shards are rebalanced if a step would otherwise be slower by this fraction.
IMBALANCE: Final = 0.05


class Speeds:
    """Measures the speeds of the peers, and the delays of their links."""

    def __init__(self) -> None:
        self._rates: dict[int, deque[float]] = {}
        self._delays: dict[int, deque[float]] = {}
        self._unfinished: set[int] = set()  # peers that have not finished their last shard
        self._num_measured: Counter[int] = Counter()
        self._num_empty: Counter[int] = Counter()  # steps without a sample since the last measurement

    def add(self, peer: int, samples: float, seconds: float) -> None:
        """Record that a peer has computed this many samples in this time."""
        if self._num_empty.pop(peer, 0) >= RETRY_STEPS:
            self.forget(peer)
        self._num_measured[peer] += 1
        self._unfinished.discard(peer)
        rates = self._rates.setdefault(peer, deque(maxlen=STEPS_OF_SPEED))
        rates.append(min(max(max(samples, 0.5) / max(seconds, 1e-6), RATES[0]), RATES[1]))

    def add_unfinished(self, peer: int, samples: float, seconds: float) -> None:
        """Record that a peer has not finished this many samples in this time. The first time, it may only have been paused."""
        if peer in self._unfinished:
            self.forget(peer)
            self.add(peer, samples, seconds)
        self._unfinished.add(peer)

    def add_empty(self, peer: int) -> None:
        """Record that a peer has made a step without a sample."""
        self._num_empty[peer] += 1

    def to_measure(self, peers: Iterable[int]) -> list[int]:
        """Return the peers that need samples for a new measurement, because their speed estimates are unreliable or old."""
        return [i for i in peers if self._num_measured[i] < MIN_MEASURED or self._num_empty[i] >= RETRY_STEPS]

    def forget(self, peer: int) -> None:
        """Called when the speed of a peer has changed."""
        self._rates.pop(peer, None)

    def leave(self, peer: int) -> None:
        """Called when a peer has left. Another one can get its id."""
        self.forget(peer)
        self._unfinished.discard(peer)
        del self._num_measured[peer], self._num_empty[peer]

    def limit(self, peer: int, team: Iterable[int]) -> None:
        """Cap the speed estimate of a peer that was idle.

        It was no faster than the active peers, but all steps may have slowed down since.
        """
        if peer in self._rates and (speeds := self.of(list(team))):
            self._rates[peer] = deque([min(self.of([peer])[peer], max(speeds.values()))], STEPS_OF_SPEED)

    def of(self, peers: Iterable[int]) -> dict[int, float]:
        """Return the speeds of these peers in samples per second. A peer without a measurement gets the mean of the others."""
        known = {peer: median(self._rates[peer]) for peer in peers if self._rates.get(peer)}
        usual = sum(known.values()) / len(known) if known else 1.0
        return {peer: known.get(peer, usual) for peer in peers}

    def add_delay(self, peer: int, seconds: float) -> None:
        """Record the round-trip time of a step's messages to a peer."""
        self._delays.setdefault(peer, deque(maxlen=STEPS_OF_SPEED)).append(max(seconds, 0.0))

    def delay(self, peer: int) -> float:
        """Return the typical round-trip time of a step's messages, at most MAX_DELAY."""
        delays = self._delays.get(peer)
        return min(median(delays), MAX_DELAY) if delays else 0.0


def imbalance(
    parts: Mapping[int, ShardRange], best: Mapping[int, ShardRange], speeds: Mapping[int, float], batch_size: int
) -> float:
    """Return the relative slowdown of a step with the shards `parts`, compared with the shards `best`.

    The result is infinite if the two assignments give samples to different sets of peers.

    Args:
        batch_size: The global batch size, or 0 if unknown. If known, shards are rounded to whole samples, because they may have been
            planned for another batch size.
    """
    own, wanted = (
        {i: len(range(batch_size)[part.of(batch_size)]) if batch_size else part.size for i, part in each.items()}
        for each in (parts, best)
    )
    if own.keys() != wanted.keys() or any(bool(own[i]) != bool(wanted[i]) for i in own):
        return math.inf
    present, shortest = (max(size / speeds[i] for i, size in each.items()) for each in (own, wanted))
    return present / shortest - 1
