"""Norm clipping with error feedback: a large update is scaled down, and its remainder is added to the peer's next normal updates.

The size of one update does not show whether its cause is a fault or a rare class. But a fault persists, so its remainder is dropped before
it is sent. A faulty peer with small batches has some normal updates too. So the remainder is bounded, and is sent in portions.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Literal

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import add_across
from grapevine.gossip.robustness.quarantine import STREAK
from grapevine.members.anomaly import ALL_NORMAL, Screened

Treatment = Literal["keep", "shorten", "scale", "drop"]

#: BLAS counts the elements of a dot product in 32 bits.
MAX_DOT: Final = 1 << 30


class Deferral:
    """Holds the remainder of one peer's large updates, and counts what it withholds. It uses host memory while there is a remainder.

    The methods change an update in place. They take it as flat `parts` by slot, because each optimizer of a script has its own parameters.
    `portion` is the largest norm that is added to one update, and `weight` is the factor with which the update enters a sum.
    """

    def __init__(self) -> None:
        self._remainder: dict[int, Tensor] = {}
        self._streak = 0
        self._num_updates = self._num_nonfinite = self._num_limited = self._num_large = self._num_shortened = 0
        self._ratio = 0.0
        self._total = self._dropped = self._held = 0.0  # weighted norms

    @property
    def screened(self) -> Screened:
        """The statistics of the counted updates. One that is not finite has no norm, so it counts like an average one."""
        if not (self._num_limited or self._num_large or self._num_shortened):
            return ALL_NORMAL
        share = (self._dropped + self._held) / self._total if self._total else 0.0
        share += (1 - share) * self._num_nonfinite / self._num_updates
        return Screened(
            share if share < 1 else 1.0, self._num_limited, self._num_large, self._ratio, self._num_shortened
        )

    def count(self, treatment: Treatment, size: float, excess: float, weight: float = 1.0) -> None:
        """Count an update with the norm `size`, before it is changed. `excess` is the result of `Quarantine.excess`."""
        self._num_updates += 1
        self._num_limited += treatment in ("scale", "drop")
        self._num_shortened += treatment == "shorten"
        self._num_large += treatment == "keep" and excess > 0
        self._ratio = max(self._ratio, excess)
        if size < math.inf:
            self._total += size * weight
            self._dropped += size * weight if treatment == "drop" else 0.0
        elif treatment != "keep":
            self._num_nonfinite += 1

    @property
    def is_idle(self) -> bool:
        """Whether `release_` would have no effect."""
        return not (self._streak or self._remainder)

    def shorten_(self, parts: Collection[Tensor], factor: float, size: float, weight: float = 1.0) -> None:
        """Multiply an update with the norm `size` by `factor`. Its remainder is dropped, because that would overshoot later too."""
        self._dropped += (1 - factor) * size * weight
        for part in parts:
            part.mul_(factor)

    def scale_down_(
        self, parts: Mapping[int, Tensor], factor: float, portion: float, weight: float = 1.0, *, drops_remainder: bool
    ) -> None:
        """Multiply an update by `factor`. Hold back the remainder, unless the updates have stayed large."""
        self._streak += 1
        if drops_remainder or self._streak >= STREAK:
            self._remainder.clear()
            size = norm(parts.values())
            self._dropped += self._held + ((1 - factor) * weight * size if size < math.inf else 0.0)
        elif factor < 1:
            held = {slot: part.to("cpu", copy=True).mul_((1 - factor) * weight) for slot, part in parts.items()}
            for slot in held.keys() & self._remainder.keys():
                held[slot].add_(self._remainder[slot])
            if (size := norm(held.values())) > (most := STREAK * portion * weight):
                self._dropped += size - most
                for each in held.values():
                    each.mul_(most / size)
            self._remainder |= held
        self._held = norm(self._remainder.values())
        for part in parts.values():
            part.mul_(factor)

    def release_(self, parts: Mapping[int, Tensor], portion: float, weight: float = 1.0) -> list[int]:
        """Add the remainder to a normal update, up to the norm `portion`. Return the slots that have changed."""
        self._streak = 0
        held = {slot: each for slot, each in self._remainder.items() if slot in parts}
        size = norm(held.values()) / weight
        share = portion / size if size > portion else 1.0
        for slot, each in held.items():
            add_across(parts[slot], each, share / weight)
            if share < 1:
                each.mul_(1 - share)
            else:
                del self._remainder[slot]
        self._held = norm(self._remainder.values())
        return [slot for slot in held if parts[slot].any()]


def norm(parts: Iterable[Tensor]) -> float:
    """Return the norm of the concatenation of flat tensors, or infinity if it is not finite."""
    squares = sum(float(each.dot(each)) for part in parts for each in _blocks(part))
    return math.inf if math.isnan(squares) else math.sqrt(squares)


def _blocks(part: Tensor) -> Iterable[Tensor]:
    return (part,) if part.numel() <= MAX_DOT else torch.split(part, MAX_DOT)
