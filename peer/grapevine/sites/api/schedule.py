"""Keeps the learning-rate schedulers of a site at the step of the run."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.sites.api.replica import refusal
from grapevine.sites.torch_internals import INNER_SCHEDULERS


def position_of(scheduler: Any) -> int:
    """Return how often a scheduler has been stepped. Raises ClusterError."""
    if isinstance(scheduler, ReduceLROnPlateau):
        raise refusal("scheduler: ReduceLROnPlateau does not follow the steps; leave it out, and step it yourself")
    if isinstance(steps := getattr(scheduler, "last_epoch", None), int):
        return steps
    if inner := getattr(scheduler, INNER_SCHEDULERS, None):
        return position_of(inner[0])
    raise refusal(
        f"scheduler: {type(scheduler).__name__} does not count its steps in `last_epoch`; pass a scheduler of "
        "torch.optim.lr_scheduler without a wrapper, or compute the learning rate from the step. With accelerate, leave it "
        "out of `prepare`"
    )


class Schedule:
    """The schedulers that the script steps once after each optimizer step. All methods raise ClusterError."""

    def __init__(self, schedulers: Sequence[Any]) -> None:
        self._schedulers = schedulers
        self._lead = 0  # by how many steps they were ahead of the run at the start
        for each in schedulers:
            position_of(each)

    def __bool__(self) -> bool:
        return bool(self._schedulers)

    @property
    def step(self) -> int:
        """The step that they have reached; 0 without schedulers."""
        return min(map(position_of, self._schedulers), default=self._lead) - self._lead

    def begin(self, step: int) -> int:
        """Advance them to the first step. Return by how many steps they are beyond it."""
        self.advance(step)
        self._lead = max(self.step - step, 0)
        return self._lead

    def check(self, step: int) -> None:
        """Raise ClusterError unless the script has stepped them after each of the steps before this one."""
        if self._schedulers and self.step < step:
            raise refusal(
                "scheduler: the script must call scheduler.step() once after each optimizer step; leave out a scheduler "
                "that counts epochs"
            )

    def advance(self, step: int) -> None:
        for scheduler in self._schedulers:
            if (missing := step + self._lead - position_of(scheduler)) > 0:
                with warnings.catch_warnings(action="ignore", category=UserWarning):  # the optimizer has not stepped
                    for _ in range(missing):
                        scheduler.step()
