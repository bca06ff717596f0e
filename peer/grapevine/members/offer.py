"""What a site proposes as the common weights after the final mean, such as its best checkpoint or its moving average."""

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

from grapevine.members.digest import MAX_COUNT

#: An average counts only if it has this fraction of the updates of the most updated one. Others lag behind the run.
MIN_UPDATES: Final = 0.75


class Offer(NamedTuple):
    """A site's part in one agreement. proto/grapevine/v1/gossip.proto documents each field."""

    stage: int = 0
    has_weights: bool = False
    steps: int = 0
    is_best: bool = False
    metric: int = 0
    score: float = 0.0
    loop: int = 0
    checksum: int = 0
    is_agreed: bool = False
    concluded: int = 0

    @property
    def key(self) -> tuple[int, int]:
        """Identifies the agreement. A later one has a greater key."""
        return self.loop, self.stage

    @property
    def is_valid(self) -> bool:
        counts = *self.key, self.steps, self.concluded
        return math.isfinite(self.score) and all(0 <= each <= MAX_COUNT for each in counts)


NO_OFFER: Final = Offer()


def chosen(offers: Mapping[int, Offer]) -> list[int]:
    """Return the sites whose weights are averaged.

    Of the best checkpoints, the lowest score wins. If the scores are private or of different metrics, the one with the median step does.
    """
    found = {j: each for j, each in sorted(offers.items()) if each.has_weights}
    if not (best := [j for j, each in found.items() if each.is_best]):
        most = max((each.steps for each in found.values()), default=0)
        return [j for j, each in found.items() if each.steps >= MIN_UPDATES * most]
    if len(metrics := {found[j].metric for j in best}) == 1 and all(metrics):
        return [min(best, key=lambda j: found[j].score)]
    return [sorted(best, key=lambda j: found[j].steps)[len(best) // 2]]
