"""Compares the batch losses of the peers, to tell the fault of one peer from a collapse of the run.

A fault that is too small for a quarantine can still spoil a peer's evaluations, but it shows in its batch loss. In a collapse, the losses
of all peers rise. No peer counts as faulty then, because its evaluation must reveal the collapse.
"""

import math
from collections.abc import Sequence
from statistics import median_low
from typing import Final

#: A batch loss is unusual above this multiple of the others' median, if that median was never as high. A median has relapsed above this
#: multiple of its lowest value.
UNUSUAL_LOSS: Final = 3.0


class BatchLosses:
    """One peer's history of the batch losses at the validations.

    Args:
        has_sites: Whether this peer's data may be harder than that of the others.

    Attributes:
        own, lowest_own: The latest and the lowest loss of this peer.
        num_unusual: For how many validations in a row its loss has been unusual.
        has_relapsed: Whether the median of all peers is far above its lowest value.
    """

    def __init__(self, *, has_sites: bool) -> None:
        self.own, self.lowest_own, self.num_unusual, self.has_relapsed = math.nan, math.inf, 0, False
        self._has_sites, self._lowest_median, self._highest_median = has_sites, math.inf, 0.0

    def add(self, own: float, others: Sequence[float]) -> None:
        """Record this peer's loss, and the positive, finite ones of the other peers."""
        median = median_low([own, *others])
        self.own, self.lowest_own = own, min(self.lowest_own, own)
        self._lowest_median = min(self._lowest_median, median)
        self.has_relapsed = median > UNUSUAL_LOSS * self._lowest_median > 0
        if len(others) >= 2:  # two peers have no majority
            usual = median_low(others)
            self._highest_median = max(self._highest_median, usual)
            limit = max(UNUSUAL_LOSS * max(usual, self.lowest_own * self._has_sites), self._highest_median)
            self.num_unusual = self.num_unusual + 1 if own > limit and not self.has_relapsed else 0
