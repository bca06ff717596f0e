"""Failure detection for gossip: adaptive timeouts for the vectors of neighbours, and the set of suspected peers.

A peer that has missed a deadline is a suspect, for which this peer does not wait. So a silent peer costs one time-out, and not one in every
round. Any message from it ends the suspicion. Each peer has its own list of suspects and does not send it to others.
"""

import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from statistics import median
from typing import Final


@dataclass(frozen=True, slots=True)
class DeadlineBounds:
    """Limits for the seconds that a peer waits for the vector of a neighbour after the end of a round.

    Attributes:
        most: The upper limit. It is also the deadline for the first `warm_up` exchanges with a neighbour, whose usual delay is not known
            yet.
        mads: How far the deadline is above the median of the recent delays, in median absolute deviations. With a greater value, fewer late
            vectors are lost, but peers wait longer for failed neighbours.
    """

    least: float
    most: float
    mads: float = 8.0
    warm_up: int = 8

    @property
    def shortest(self) -> float:
        return min(self.least, self.most)


PRESETS: Mapping[str, DeadlineBounds] = {
    "local": DeadlineBounds(least=2.0, most=20.0),
    "lan": DeadlineBounds(least=2.0, most=30.0),
    "wan": DeadlineBounds(least=5.0, most=120.0),
}


#: `--start-timeout` covers a model that loads within USUAL_LOAD_SECONDS. Another host may need LOAD_FACTOR times as long for the rest.
USUAL_LOAD_SECONDS: Final = 20.0
LOAD_FACTOR: Final = 3.0
#: Without `--start-timeout`, a peer that was started by hand waits this long for the others.
LONGEST_WAIT_SECONDS: Final = 24 * 3600.0
#: The first and the longest pause between two notices of a waiting peer.
NOTICE_PAUSES: Final = (30.0, 900.0)


def notice_pauses() -> Iterator[float]:
    """Yield the pauses between the notices of a waiting peer, without end. Each is twice the one before, up to a limit."""
    pause, longest = NOTICE_PAUSES
    while True:
        yield pause
        pause = min(2 * pause, longest)


def start_seconds(timeout: float, load_seconds: float) -> float:
    """Return how long a peer waits for the others at the start, given its own time to load. A peer is unreachable until it has loaded."""
    return timeout + round(LOAD_FACTOR * max(load_seconds - USUAL_LOAD_SECONDS, 0.0))


class NeighborDeadlines:
    """Computes how long a peer waits for each neighbour, from the delays of its last 32 vectors."""

    def __init__(self, bounds: DeadlineBounds) -> None:
        self._bounds = bounds
        self._seconds: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=32))

    def observe(self, peer: int, seconds: float) -> None:
        """Record how many seconds after the close of the round the exchange with that peer ended."""
        self._seconds[peer].append(seconds)

    def seconds(self, peer: int, round_seconds: float) -> float:
        """Return how long to wait for that peer.

        Args:
            round_seconds: The duration of a typical round. The deadline allows for it, because a healthy neighbour may be one round behind.
        """
        recent = self._seconds.get(peer, ())
        if len(recent) < self._bounds.warm_up:
            return self._bounds.most
        middle, mad = median_and_mad(recent)
        least = max(self._bounds.least, 2.0 * round_seconds)
        return min(max(middle + self._bounds.mads * mad, least), self._bounds.most)


#: The first and the longest backoff before another exchange with a suspect (`Suspects.retry`), in seconds. It doubles each time.
FIRST_PAUSE: Final = 1.0
LONGEST_PAUSE: Final = 60.0


@dataclass(slots=True)
class _Silence:
    """The back-off state of one suspect.

    Attributes:
        not_closed: The first round that the suspect is not known to have closed.
        until: The end of the pause; inf before it has begun.
        is_over: Whether it has ended, so that the peer is currently not a suspect.
    """

    not_closed: int
    pause: float
    until: float = math.inf
    is_over: bool = False


class Suspects:
    """The peers that missed a deadline, and that this peer no longer waits for.

    `mark_timed_out`, `mark_alive` and `closed` return whether the set changed.
    """

    def __init__(self) -> None:
        self._silences: dict[int, _Silence] = {}

    def __contains__(self, peer: object) -> bool:
        silence = self._silences.get(peer)  # type: ignore[call-overload]
        return silence is not None and not silence.is_over

    def __iter__(self) -> Iterator[int]:
        return iter([peer for peer, silence in self._silences.items() if not silence.is_over])

    def __bool__(self) -> bool:
        return bool(self._silences)

    def mark_timed_out(self, peer: int, not_closed: int) -> bool:
        silence = self._silences.get(peer)
        if silence is None:
            self._silences[peer] = _Silence(not_closed, FIRST_PAUSE)
            return True
        silence.not_closed = max(silence.not_closed, not_closed)
        if not silence.is_over:
            return False
        silence.pause, silence.until, silence.is_over = min(2 * silence.pause, LONGEST_PAUSE), math.inf, False
        return True

    def mark_alive(self, peer: int) -> bool:
        silence = self._silences.pop(peer, None)
        return silence is not None and not silence.is_over

    def closed(self, peer: int, round: int) -> bool:
        """Handle a forwarded CLOSED message about a peer. It can be an old one, so only a new round ends the suspicion."""
        silence = self._silences.get(peer)
        return silence is not None and round >= silence.not_closed and self.mark_alive(peer)

    def retry(self, linked: Collection[int], now: float) -> None:
        """Retry connected suspects after their backoff. Asynchronous algorithms have no control message that could clear a suspicion."""
        for peer, silence in self._silences.items():
            if silence.is_over or peer not in linked:
                continue
            if silence.until == math.inf:
                silence.until = now + silence.pause
            silence.is_over = now >= silence.until


def median_and_mad(values: Iterable[float]) -> tuple[float, float]:
    """Return the median of some numbers, and their median absolute deviation (MAD) from it."""
    numbers = list(values)
    middle = median(numbers)
    return middle, median(abs(x - middle) for x in numbers)
