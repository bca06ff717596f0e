"""Keeps a loop in step with the other machines if it has skipped batches, so that it counts them wrongly.

Many loops count their batches, for instance that of Trainer. When the count reaches the length of the loader, they make a step with their
accumulated batches, and may leave the epoch. With a wrong count, this happens at the wrong batch:

- The data end before the count is reached. The loop gets spare batches, until it makes the step that the others have made.
- The count is reached before the data end. This step is skipped. If the loop leaves the epoch, its next one continues with the same data.

Near these two places the machine computes no samples, so that none are lost. The count of Lightning needs none of this, because it can
be corrected.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from typing import Any, Final

import torch

from grapevine.script.split.lightning_count import add_to_count
from grapevine.script.split.passes import Pass, Source, pass_of, place_in_script
from grapevine.script.split.step_samples import StepSamples

#: The machine requests an empty part so many steps in advance, because a new plan applies only to later batches.
STEPS_AHEAD: Final = 2


class Miscount:
    """Corrects the end of an epoch in which the loop has skipped batches.

    next_ends_epoch: set this function to switch the correction on. It waits for the next step of the other machines, and returns whether
    this step came in time and ends with the last batch of an epoch."""

    def __init__(self, steps: StepSamples) -> None:
        self.next_ends_epoch: Callable[[], bool] | None = None
        self._steps = steps
        self._pass: Pass | None = None  # the present pass, if the loop has skipped some of its batches
        self._iterator: Any = None  # the iterator of this pass, while the loop may leave it too early
        self._spare: Any = None  # a copy of the last batch of this pass
        self._num_spare = 0  # how many spare batches the loop gets before the next real batch

    @property
    def stands_aside(self) -> bool:
        """Whether this machine must get no samples, because it is near the end of its count or of the data."""
        current = self._pass
        if current is None or current.length is None or current.is_over or not current.surplus:
            return False
        near = current.length - self._num_last(current) - STEPS_AHEAD * self._batches_per_step
        if current.surplus > 0 and current.num_used + current.surplus <= current.length:
            return current.num_requested + current.surplus > near
        return self._has_last_step(current) and current.num_requested > near

    @property
    def is_extra_step(self) -> bool:
        """Whether the others make no such step. The loop has reached its count, or has only a batch from before it skipped the epoch."""
        if self._pass is not None and self._pass.is_skipped:
            return self._steps.latest == [self._pass]
        return self._has_reached_count() and self._steps.num_batches < self._batches_per_step

    def forget(self) -> None:
        """Handle that the loop has begun another epoch, or will begin one."""
        self._pass, self._iterator, self._spare, self._num_spare = None, None, None, 0

    def follow(self, current: Pass) -> None:
        """Handle that the running loop has skipped batches, and continues with this pass."""
        if self._is_correctable:
            self._pass, self._num_spare = current, 0
            if current.length is not None and add_to_count(-current.surplus):
                current.num_counted -= current.surplus
            self._iterator = current.iterator() if self._has_reached_count() else None

    def continued(self, source: Source) -> Any:
        """Return the iterator of the last epoch if the loop has left it too early, and now begins a new one. Otherwise return None."""
        current = self._pass
        if current is None or current.source is not source or not self._has_reached_count():
            return None
        if pass_of(self._iterator) is not current or place_in_script() not in source.places:
            return None
        if self._spare is not None:  # the loop has dropped the batches that it had received after the last step
            self._num_spare = current.num_ahead + (current.num_used - current.step_at) % self._batches_per_step
        current.num_counted = 0
        return self._iterator

    def next_batch(self, current: Pass, receive: Callable[[], Any]) -> Any:
        """Return a spare batch, or else the result of `receive`."""
        if current is not self._pass and current.is_training and torch.is_grad_enabled():
            self.forget()
            if current.wanted:
                self.follow(current)
        if current is not self._pass:
            return receive()
        if not self._num_spare:
            has_ended = current.has_ended
            try:
                return self._keep(current, receive())
            except StopIteration:
                if has_ended or not self._misses_step(current):
                    raise
                self._num_spare = self._batches_per_step - self._num_last(current)
        self._num_spare -= 1
        current.num_counted += 1
        return deepcopy(self._spare)

    def _keep(self, current: Pass, batch: Any) -> Any:
        self._iterator, self._spare = current.iterator() if self._has_reached_count() else None, None
        if self.stands_aside:
            with suppress(Exception):  # a batch can contain any object
                self._spare = deepcopy(batch)  # the loop may change it
        return batch

    def _misses_step(self, current: Pass) -> bool:
        """At the end of the data: return whether the others make a step that this loop does not make without spare batches."""
        self._iterator = None
        may_miss = self._has_last_step(current) and self._steps.has_unused and not current.is_skipped
        return may_miss and self._spare is not None and self.next_ends_epoch is not None and self.next_ends_epoch()

    def _has_reached_count(self) -> bool:
        current = self._pass
        return current is not None and current.surplus > 0 and current.num_used + current.surplus == current.length

    def _has_last_step(self, current: Pass) -> bool:
        """Return whether the pass may end with a step of fewer batches."""
        return not self._steps.carries_over and self._num_last(current) > 0

    def _num_last(self, current: Pass) -> int:
        """Return how many batches come after the last full step of the pass."""
        return ((current.length or 0) - current.step_at) % self._batches_per_step

    @property
    def _is_correctable(self) -> bool:
        """Whether the correction is on, and the steps use only one loader."""
        return self.next_ends_epoch is not None and len(self._steps.latest) == 1

    @property
    def _batches_per_step(self) -> int:
        return self._steps.batches_per_step or 1
