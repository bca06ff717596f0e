"""Counts the steps of a script as all sites do. A site whose training is k times as long as the shortest one accumulates k gradients."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from grapevine.channel.gossip import SumKey

#: A rounding error must not move the common step at the end of an epoch.
ROUNDING: Final = 1e-8


class StepCount:
    """All optimizers of a GAN together make one step of the script.

    steps: how many common steps it has made or skipped. num_stepped: how many optimizers have made their part of the last one.
    in_loop: the steps that the script has begun in its present training loop. applies: whether the last of them is a common one.
    accumulation: how many of them make a common one. num_changes: how often one has had another number of optimizers than the last."""

    def __init__(self) -> None:
        self.steps = self.num_stepped = 0
        self.begin_loop()

    def begin_loop(self) -> None:
        self.in_loop, self.applies, self.accumulation = 0, True, 1.0
        self._trained: set[int] = set()  # the ids of the parameters that have had their step
        self._num_sums = self.num_changes = 0
        self._num_optimizers = [0, 0]  # in the last step and in the present one

    def is_new(self, parameters: Collection[int]) -> bool:
        """Return whether a gradient for the parameters with these ids begins a step."""
        return not (self.in_loop and self._trained.isdisjoint(parameters))

    def add_gradient(self, parameters: Collection[int]) -> None:
        if self.is_new(parameters):
            earlier, last = self._num_optimizers
            self.num_changes, self._num_optimizers = self.num_changes + (0 < earlier != last), [last, 0]
            self.in_loop, self._trained, self._num_sums = self.in_loop + 1, set(), 0
            # The first step comes before the lengths are known, so it is a common one at all sites.
            before, after = (
                max(int(count / self.accumulation + ROUNDING), 1) for count in (self.in_loop - 1, self.in_loop)
            )
            self.applies = after > before or self.in_loop == 1
        self._num_sums += 1

    def add_step(self, parameters: Collection[int]) -> bool:
        """Count the step of an optimizer. Return whether it is the first one in this step of the script."""
        is_first = not self._trained
        self._trained.update(parameters)
        self._num_optimizers[1] += 1
        if self.applies:
            self.steps, self.num_stepped = self.steps + is_first, 1 if is_first else self.num_stepped + 1
        return is_first

    @property
    def key(self) -> SumKey:
        """Of the sum to which the last gradient belongs."""
        return self.steps + (not (self.applies and self._trained)), self._num_sums - 1
