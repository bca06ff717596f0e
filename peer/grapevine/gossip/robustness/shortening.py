"""Shortens a large step to the length that the loss of its own batch justifies.

No limit on the norm separates a fault from a rare class. But a rare class has a large gradient because its loss is large, while a fault
overshoots. To first order, a step promises to lower the loss by `gradient . step`. On a parabola, the step to the minimum promises twice
the height of the loss. A step that promises more is shortened to that, but never below the usual size.

An adaptive optimizer promises more with each further parameter, and it bounds a single step by itself. So its gradients are shortened only
if they stay large, and its promise is no reason for a quarantine.

The height counts from 0. Once a loss was negative, it counts from below the lowest recent one, by the distance of that from the median.
"""

import math
from collections import deque
from collections.abc import Collection, Sequence
from statistics import median_low
from typing import Final

import torch
from torch import Tensor

from grapevine.gossip.core.descent import Descent
from grapevine.gossip.robustness.quarantine import STREAK, UNQUESTIONED, WINDOW

#: The largest decrease that a step may promise, as a multiple of the height of its loss.
MAX_PROMISE: Final = 2.0
#: A large gradient may promise this many times more if most of the recent ones were normal, which a wide model needs for a rare class.
#: On a parabola, such a step ends as high as it began.
RARE_ALLOWANCE: Final = 2.0
#: Local steps contain a hard batch if their losses differ by more than this factor.
HARD_BATCH: Final = 4.0


class Shortening:
    """Follows the losses of one optimizer on one peer. Call `add` for each update, before the other methods.

    These return the share of the update that its loss justifies. It is infinite if the loss or the optimizer is unknown.
    """

    def __init__(self) -> None:
        self._recent: deque[float] = deque(maxlen=WINDOW)
        self._latest: Sequence[float] = ()
        self._floor, self._is_signed = 0.0, False
        self._were_large: deque[bool] = deque(maxlen=2 * STREAK)
        self._shares: deque[float] = deque(maxlen=2 * STREAK)  # of the last large changes by local steps

    def add(self, losses: Sequence[float]) -> None:
        """Record the mean loss of each batch in an update."""
        self._latest = losses if all(map(math.isfinite, losses)) else ()
        self._is_signed |= min(self._latest, default=0.0) < 0
        if self._is_signed and (earlier := self._recent or self._latest):
            lowest = min(*earlier, *self._latest[:1], 0.0)
            self._floor = lowest - max(median_low(earlier) - lowest, 0.0)
        self._recent.extend(self._latest)
        self._were_large.append(False)

    def of_gradient(
        self, descent: Descent, parts: Collection[Tensor], norm: float, scale: float, excess: float
    ) -> float:
        """Judge a gradient that the optimizer has yet to apply.

        Args:
            parts: Its flat tensors, whose joint norm is `norm`. `scale` turns them into the mean gradient of the batch.
            excess: Its size as a multiple of the usual one, to which an adaptive optimizer has scaled its steps.
        """
        if not (descent.rate and self._latest):
            return math.inf
        # Later steps correct much of the momentum. In bench/large_steps.py, the whole gain loses a rare class, and none admits a fault.
        height, rate = self._latest[-1] - self._floor, descent.rate * math.sqrt(descent.gain)
        self._were_large[-1] = excess > UNQUESTIONED
        if not descent.is_adaptive:
            return _share(height * (RARE_ALLOWANCE if self._is_rare else 1.0), rate * (scale * norm) ** 2)
        if self._is_rare:
            return math.inf
        slope = excess * scale * sum(float(torch.linalg.vector_norm(each, 1)) for each in parts)
        return _share(height, rate * slope)

    def of_steps(self, descent: Descent, norm: float) -> float:
        """Judge the change of the model by local steps. An adaptive optimizer limits its steps itself."""
        losses = self._latest
        if not (descent.rate and losses) or descent.is_adaptive:
            return math.inf
        floor, count = self._floor, len(losses)
        # Steps that overshoot raise the next losses, which must not justify them. One hard batch does not move the median.
        damage = max(median_low(losses) - losses[0], 0.0)
        height = max(sum(losses) - count * damage, count * min(losses)) - count * floor
        if descent.gain > 1:  # the momentum still has the gradients of earlier batches
            height = max(
                height, *(each - floor for each in [*self._recent][-count - 2 * round(descent.gain) : -count]), 0.0
            )
        share = _share(height, norm**2 / (descent.rate * count))
        if descent.gain > 1 and max(losses) - floor <= HARD_BATCH * (min(losses) - floor):
            self._were_large[-1] = True
            self._shares.append(share)
            if (
                not self._is_rare
            ):  # no hard batch explains these changes, and the momentum carries each one into the next
                return min(self._shares)
        return share * descent.gain

    @property
    def _is_rare(self) -> bool:
        """Whether most of the recent updates were normal."""
        return sum(self._were_large) <= STREAK


def _share(height: float, promise: float) -> float:
    return MAX_PROMISE * height / promise if 0 < promise < math.inf else math.inf
