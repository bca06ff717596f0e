"""Measures how much the mixing shortens the steps of a peer. run_weights.py raises the learning rate by about as much.

    shortening = |the peer's recent steps| / |how far its model has moved meanwhile|

The steps of N peers are mostly independent noise. So their mean is sqrt(N) times shorter than one of them, and can bear a rate that is as
much higher. The ratio shows how far that is true. It is near 1 if the steps agree, as they do early in a run and with large batches. It is
also near 1 if the links are too slow to average the steps.

Both lengths are those of moving averages, on a fixed sample of the parameters. They are in no checkpoint.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor

#: The moving averages cover about this many steps of the run.
WINDOW: Final = 20
#: `shortening` follows their ratio within about this many steps.
SMOOTHING: Final = 10
#: The lengths are computed once in this many steps, because the host has to wait for them.
INTERVAL: Final = 4
#: The sample needs 24 bytes for each of these elements on the device.
SAMPLES: Final = 2048


class StepLength:
    """Follows the parameters [p] of one peer, which its optimizer and the mixing change in place."""

    def __init__(self, params: Tensor) -> None:
        # A stride could hit a single column of a matrix.
        seeded = torch.Generator().manual_seed(0)
        chosen = torch.randint(len(params), (min(SAMPLES, len(params)),), generator=seeded, device="cpu")
        self._params, self._chosen = params, chosen.sort().values.to(params.device)
        self.reset()

    def reset(self) -> None:
        """Begin again, because the model has been replaced."""
        self.shortening, self._steps = 1.0, 0.0
        self._last = self._sample()
        self._sums = self._last.new_zeros(2, len(self._last))  # of the steps, and of all changes

    @contextmanager
    def own_step(self, weight: float) -> Iterator[None]:
        """Count the change in a `with` block as a step, whose learning rate has this factor because of its samples."""
        before = self._sample()
        yield
        if weight:
            self._sums[0].sub_(before.sub_(self._sample()), alpha=1 / weight)

    def end_round(self, num_steps: float = 1.0) -> None:
        """End a round that holds this many steps of the run."""
        self._steps += num_steps
        if self._steps < INTERVAL:
            return
        # Even long rounds are averaged, because a step may be mixed only in the next one.
        intervals, self._steps = min(self._steps, WINDOW / 2) / INTERVAL, 0.0
        now = self._sample()
        self._sums[1].add_(now).sub_(self._last)
        steps, move = self._sums.norm(dim=1).tolist()
        self._last = now
        self._sums.mul_((1 - INTERVAL / WINDOW) ** intervals)
        if not math.isfinite(steps + move):
            self.reset()
        elif move:
            gain = 1 - (1 - INTERVAL / SMOOTHING) ** intervals
            self.shortening += (max(steps / move, 1.0) - self.shortening) * gain

    def _sample(self) -> Tensor:
        return self._params.index_select(0, self._chosen)
