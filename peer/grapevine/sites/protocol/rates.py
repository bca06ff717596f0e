"""Keeps the learning rate of all sites equal to that of the largest site.

Each site follows its own scheduler until the rates diverge. If several sites are the largest, the highest of their rates is used.
Quarantined and outvoted sites (settings_vote.py) do not count.
"""

from collections import deque
from collections.abc import Collection, Mapping
from itertools import zip_longest
from typing import Final

from grapevine.members.loop_progress import LoopProgress, positions_in
from grapevine.sites.protocol.settings_vote import Dissent, Vote, outvoted

#: Learning rates within this factor of each other count as equal.
TOLERANCE: Final = 1.05
#: The length of the history of this site's learning rates.
NUM_KEPT: Final = 4096


class Rates:
    """Compares this site's learning rates with those of the other sites.

    The sites are a few steps apart, so another site's rate is compared with the range of local rates around the same step.
    """

    def __init__(self, peer: int) -> None:
        self.dissent = Dissent(peer)
        self._peer = peer
        self._outvoted: set[int] = set()
        self._common: tuple[float, ...] = ()  # the last rates of the majority, which may finish first
        self._differ = False
        self._in_a_row: dict[int, int] = {}
        self._own: deque[tuple[int, tuple[float, ...], tuple[int, ...]]] = deque(maxlen=NUM_KEPT)
        self._unchecked: dict[int, LoopProgress] = {}

    @property
    def is_outvoted(self) -> bool:
        """Whether this site must use the rates of the others even if its own are higher."""
        return self.dissent.anomaly is not None and self.dissent.is_outvoted

    @property
    def have_diverged(self) -> bool:
        """Whether any site follows another schedule than this one."""
        return self._differ or bool(self._outvoted)

    def highest(
        self, own: LoopProgress, others: Mapping[int, LoopProgress], quarantined: Collection[int] = ()
    ) -> tuple[float, ...]:
        """Return the highest learning rate among the largest other sites for each optimizer, or () if the schedules have not diverged."""
        if not own.rates:
            return ()
        if not self._own or self._own[-1][0] < own.steps:
            self._own.append((own.steps, own.rates, own.scheduled))
        training = {j: each for j, each in others.items() if each.rates and each.num_ended == own.num_ended}
        votes = {j: Vote(each.base_rates) for j, each in {**training, self._peer: own}.items()}
        self._outvoted = outvoted(votes, self._outvoted) | (self._outvoted - votes.keys())
        self.dissent.update(own.round or own.rounds, votes, self._outvoted, own.max_stride)
        training = {j: each for j, each in training.items() if j not in self._outvoted and j not in quarantined}
        if self._peer in self._outvoted:
            self._common = _highest(training) or self._common
            return self._common if self.is_outvoted else ()
        training = {j: each for j, each in training.items() if each.stride <= 1}
        self._unchecked = {j: self._unchecked.get(j, each) for j, each in training.items()}
        window = 2 * own.stride if own.stride > 1 else 1  # a small site changes its rate only with its own batches
        for j in [j for j, each in self._unchecked.items() if each.steps + window < own.steps]:
            self._in_a_row[j] = (self._in_a_row.get(j, 0) + 1) * self._differs(self._unchecked.pop(j), window)
            self._differ |= self._in_a_row[j] > 1  # a single rate can be the turning point of a schedule
        return _highest(training) if self._differ else ()

    def _differs(self, other: LoopProgress, window: float) -> bool:
        around, theirs = [], positions_in(other.scheduled)
        for steps, rates, scheduled in reversed(self._own):
            # One of the two is about to get the other's position in a schedule.
            if steps <= other.steps and any(theirs.get(key, at) != at for key, at in positions_in(scheduled).items()):
                return False
            around.append(rates)
            if steps + window < other.steps:
                columns = zip(other.rates, *around, strict=False)
                return any(not min(own) / TOLERANCE <= rate <= max(own) * TOLERANCE for rate, *own in columns)
        return False


def _highest(sites: Mapping[int, LoopProgress]) -> tuple[float, ...]:
    least = max(min((each.stride for each in sites.values()), default=1), 1)
    return tuple(map(max, zip_longest(*(each.rates for each in sites.values() if each.stride <= least), fillvalue=0.0)))
