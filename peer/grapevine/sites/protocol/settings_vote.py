"""Finds the sites whose optimizers are configured differently from those of the majority.

Schedulers can legitimately drive the current learning rates far apart, so the vote is on the base rates from which they start. An outvoted
site still contributes its gradients, and trains with the settings of the others.
"""

from collections.abc import Collection, Mapping
from statistics import median_low, mode
from typing import Final, NamedTuple

from grapevine.members.anomaly import MAX_OPPONENTS, Anomaly

#: Base rates within this factor of each other agree.
FACTOR: Final = 2.0
#: A disagreement is reported after this many batches of the smallest site, because the sites change their settings a few steps apart.
PATIENCE: Final = 4


class Vote(NamedTuple):
    """The configuration of a site.

    Attributes:
        rates: The base learning rate of each optimizer.
        checksum: Identifies the other settings.
    """

    rates: tuple[float, ...]
    checksum: float = 0

    def ratio_to(self, other: Vote) -> float:
        """Return the first ratio of two rates that disagree, or 1."""
        ratios = (max(own, 1e-30) / max(theirs, 1e-30) for own, theirs in zip(self.rates, other.rates, strict=False))
        return next((each for each in ratios if not 1 / FACTOR <= each <= FACTOR), 1.0)

    def agrees_with(self, other: Vote) -> bool:
        return self.checksum == other.checksum and self.ratio_to(other) == 1


def outvoted(votes: Mapping[int, Vote], without_vote: Collection[int]) -> set[int]:
    """Return the sites that disagree with the majority.

    Args:
        without_vote: The sites that were outvoted before. They stay so if the majority shrinks, until they agree with it.
    """
    if voters := [each for j, each in votes.items() if j not in without_vote]:
        columns = zip(*(each.rates for each in voters), strict=False)
        common = Vote(tuple(map(median_low, columns)), mode(each.checksum for each in voters))
        if 2 * sum(each.agrees_with(common) for each in voters) > len(voters):
            return {j for j, each in votes.items() if not each.agrees_with(common)}
    return {j for j in votes if j in without_vote}


class Dissent:
    """Turns a lasting disagreement of one site into its verdict.

    Attributes:
        is_outvoted: Whether the site lost the last vote.
        anomaly: The verdict, or None. In a tie, only the site with the higher rate has one, which names the other side.
    """

    def __init__(self, peer: int) -> None:
        self.is_outvoted = False
        self.anomaly: Anomaly | None = None
        self._peer = peer
        self._since: int | None = None

    def update(self, round: int, votes: Mapping[int, Vote], losers: Collection[int], max_stride: float) -> None:
        """Record the result of a vote. `losers` is the result of `outvoted`."""
        if (own := votes.get(self._peer)) is None or len(votes) < 2:
            return
        self.is_outvoted = self._peer in losers
        others = [j for j in sorted(votes) if j not in losers and not own.agrees_with(votes[j])]
        opponents = tuple(j for j in others if self.is_outvoted or votes[j] < own)[:MAX_OPPONENTS]
        if not opponents:
            self.anomaly = self._since = None
            return
        self._since = round if self._since is None else self._since
        is_new = self.anomaly is None or self.anomaly.is_outvoted != self.is_outvoted
        if is_new and round >= self._since + PATIENCE * max(max_stride, 1):
            ratio = own.ratio_to(votes[opponents[0]])
            reason = "settings" if ratio == 1 else "learning_rate"
            self.anomaly = Anomaly(self._peer, reason, ratio, self._since, opponents, self.is_outvoted)
