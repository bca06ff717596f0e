"""Detects that the overlapped mixing of a peer is about to diverge.

A slice is mixed with the values from before the step. The step removes the same difference between the models, so together they overshoot.
With large slices, a rate that one machine tolerates can therefore diverge. Long before the loss shows that, each round undoes the move of
the round before. For some time, the peer's edges then wait for whole models, or else send small slices (slices.py).
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import torch
from torch import Tensor

from grapevine.wire.devices import beside

#: The cosine between consecutive moves is -a / 2 if a round removes a times the distance to the minimum. It diverges from a = 2 on.
ALARM_COSINE: Final = -0.8
#: The weight of a round in the mean cosine.
SMOOTHING: Final = 0.25
#: The moves are compared in about this many elements of each tensor.
SAMPLES: Final = 64
#: The first alarm lasts this many rounds, and each further one twice as long as the one before.
ALARM_ROUNDS: Final = 64


class Instability:
    """Follows the moves of a model x [d].

    Args:
        bounds: 0, and the end of each parameter.
    """

    def __init__(self, x: Tensor, bounds: Sequence[int]) -> None:
        self._x, self._bounds = x, bounds
        self._indices: Tensor | None = None
        self._recent: list[Tensor] = []  # the samples at the beginning of the last rounds
        self._cosine = 0.0
        self._rounds_left, self._duration = 0, ALARM_ROUNDS

    @property
    def has_alarm(self) -> bool:
        return self._rounds_left > 0

    def begin_round(self, *, has_large_slices: bool) -> None:
        self._rounds_left = max(self._rounds_left - 1, 0)
        if self.has_alarm or not has_large_slices:
            self._recent, self._cosine = [], 0.0
            return
        self._recent = [*self._recent[-2:], self._sample()]
        if len(self._recent) == 3:
            earlier, later = (after - before for before, after in pairwise(self._recent))
            if (norms := float(earlier.norm() * later.norm())) > 0:
                self._cosine += SMOOTHING * (float(earlier.dot(later)) / norms - self._cosine)
        if self._cosine < ALARM_COSINE:
            self._rounds_left, self._duration = self._duration, 2 * self._duration

    def _sample(self) -> Tensor:
        if self._indices is None:
            # An odd stride does not stay in one column of a matrix.
            parts = (
                torch.arange(start, stop, (stop - start) // SAMPLES | 1, device="cpu")
                for start, stop in pairwise(self._bounds)
            )
            self._indices = beside(torch.cat([*parts]), self._x)
        return self._x.index_select(0, self._indices).cpu()
