"""Norm clipping with error feedback: a large update is scaled down, and its remainder is added to the peer's next normal updates.

The size of one update does not show whether its cause is a fault or a rare class. But a fault persists, so its remainder is dropped before
it is sent. A faulty peer with small batches has some normal updates too. So the remainder is bounded, and is sent in portions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from torch import Tensor

from grapevine.gossip.robustness.quarantine import STREAK


class Deferral:
    """Holds the remainder of one peer's large updates. It uses memory only while there is a remainder.

    The methods change an update in place. They take it as flat `parts` by slot, because each optimizer of a script has its own parameters.
    `limit` is the norm from which an update is an outlier, and `weight` is the factor with which the update enters a sum.
    """

    def __init__(self) -> None:
        self._remainder: dict[int, Tensor] = {}
        self._streak = 0

    @property
    def is_idle(self) -> bool:
        """Whether `release_` would have no effect."""
        return not (self._streak or self._remainder)

    def scale_down_(
        self, parts: Mapping[int, Tensor], factor: float, limit: float, weight: float = 1.0, *, drops_remainder: bool
    ) -> None:
        """Multiply an update by `factor`. Hold back the remainder, unless the updates have stayed large."""
        self._streak += 1
        if drops_remainder or self._streak >= STREAK:
            self._remainder.clear()
        elif factor < 1:
            held = {
                slot: part.mul((1 - factor) * weight).add_(self._remainder.get(slot, 0)) for slot, part in parts.items()
            }
            if (size := norm(held.values())) > (most := STREAK * limit * weight):
                for each in held.values():
                    each.mul_(most / size)
            self._remainder |= held
        for part in parts.values():
            part.mul_(factor)

    def release_(self, parts: Mapping[int, Tensor], limit: float, weight: float = 1.0) -> list[int]:
        """Add the remainder to a normal update, up to the norm `limit`. Return the slots that have changed."""
        self._streak = 0
        held = {slot: each for slot, each in self._remainder.items() if slot in parts}
        size = norm(held.values()) / weight
        share = limit / size if size > limit else 1.0
        for slot, each in held.items():
            parts[slot].add_(each, alpha=share / weight)
            if share < 1:
                each.mul_(1 - share)
            else:
                del self._remainder[slot]
        return [slot for slot in held if parts[slot].any()]


def norm(parts: Iterable[Tensor]) -> float:
    """Return the norm of the concatenation of flat tensors, or infinity if it is not finite."""
    squares = sum(float(part.dot(part)) for part in parts)
    return math.inf if math.isnan(squares) else math.sqrt(squares)
