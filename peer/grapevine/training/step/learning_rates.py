"""Combines the learning rates that a task's optimizer and schedulers set with the factors of Grapevine."""

from __future__ import annotations

import inspect
import json
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Any, Final, NamedTuple

from grapevine.checkpoints.encoding import TensorTable, Unsupported, decode, encode
from grapevine.gossip.core.run_length import TICKS
from grapevine.system.torch_internals import step_post_hooks
from grapevine.training.devices import CPU
from grapevine.training.step.own_optimizer import has_step_hooks, takes_num_steps
from grapevine.training.task import Optimizer, Task, explained, overrides

#: The settings of a parameter group that torch's schedulers change or derive from the learning rate.
SCHEDULED: Final = ("lr", "momentum", "betas", "initial_lr", "max_lr", "min_lr", "swa_lr")


class ScheduleClock(NamedTuple):
    """How far a run is, for the schedules of its learning rate. The default has no time limit, and counts the optimizer's own steps.

    Attributes:
        planned: Returns a newer estimate of the cluster's samples at the end of the run, or 0.
        ticks: Returns how many of the TICKS of a time limit have passed, or 0. Without planned samples, the schedule follows them.
        step_ticks: The same for an optimizer step.
        steps: Returns how many steps the run has finished. If its argument is True, it divides the run into TICKS steps.
        totals: Returns the current values of `planned` and `num_steps` for `RateSchedule`, because the run's limits can change.
    """

    planned: Callable[[], int] = int
    ticks: Callable[[], int] = int
    step_ticks: Callable[[], int] = int
    steps: Callable[[bool], int] | None = None
    totals: Callable[[], tuple[int | None, int | None]] | None = None


class RateSchedule:
    """Gives a task's `learning_rate_factor` and its schedulers their position in the run.

    Args:
        planned: The cluster's total number of samples at the end of the run. None if unknown.
        num_steps: The number of `run_steps` at the end of the run. None if unknown.

    Attributes:
        takes_steps: Whether the task's optimizer depends on `num_steps`.
        follows_length: Whether the task's learning rate can depend on the length of the run.
    """

    def __init__(self, task: Task, planned: int | None, num_steps: int | None, clock: ScheduleClock) -> None:
        self.clock, self.num_own_steps, self.takes_steps = clock, 0, takes_num_steps(task)
        self._task, self._takes_planned, self._totals = task, True, clock.totals or (lambda: (planned, num_steps))
        try:
            inspect.signature(task.learning_rate_factor).bind(0, planned)
        except TypeError:  # the schedule of a task for Grapevine 0.1 has no parameter `planned`
            self._takes_planned = False
        self.follows_length = self.takes_steps or (self._takes_planned and overrides(task, "learning_rate_factor"))

    @property
    def num_steps(self) -> int:
        """The task's `num_training_steps`."""
        return self._totals()[1] or TICKS

    @property
    def steps_in_ticks(self) -> bool:
        """Whether the task gets TICKS as `num_training_steps`, because the number of steps is unknown."""
        return self.takes_steps and self._totals()[1] is None

    def factor(self, samples_clock: int, ticks: int) -> float:
        by_time = ticks and (round(samples_clock * TICKS / ticks) or TICKS)
        with explained("learning_rate_factor() of the task failed"):
            if not self._takes_planned:
                return self._task.learning_rate_factor(samples_clock)
            if planned := self.clock.planned() or self._totals()[0] or by_time:
                return self._task.learning_rate_factor(min(samples_clock, planned), planned)
            return self._task.learning_rate_factor(samples_clock, None)

    def run_steps(self) -> int:
        """Return how many steps the run has finished, but less than the `num_training_steps` of the task."""
        steps = self.num_own_steps if self.clock.steps is None else self.clock.steps(self.steps_in_ticks)
        return min(steps, self.num_steps - 1) if self.takes_steps else steps


def rates_of(optimizer: Optimizer) -> list[float | None]:
    return [None if group.get("lr") is None else float(group["lr"]) for group in optimizer.param_groups]


def scaled_step(optimizer: Optimizer, factor: float) -> None:
    """Take a step with `factor` times the current rates. Schedulers see only the unscaled rates, also in the optimizer's hooks."""
    if factor == 1.0:
        optimizer.step()
        return
    scaled: list[tuple[dict[str, Any], Any, Any]] = []

    def scale(*_: object) -> None:
        unscale()  # torch calls the hooks again for the `step` of a base class
        for group in optimizer.param_groups:
            scaled.append((group, group["lr"], rate := group["lr"] * factor))
            group["lr"] = rate

    def unscale(*_: object) -> None:
        while scaled:
            group, before, rate = scaled.pop()
            if group["lr"] is rate:  # otherwise the optimizer has set its own rate
                group["lr"] = before

    with ExitStack() as stack:
        stack.callback(unscale)
        if has_step_hooks(optimizer):
            stack.enter_context(optimizer.register_step_pre_hook(scale))
            handle = stack.enter_context(optimizer.register_step_post_hook(unscale))
            hooks: Any = step_post_hooks(optimizer)
            hooks.move_to_end(handle.id, last=False)
        else:
            scale()
        optimizer.step()


class Schedulers:
    """Keeps the schedulers of a task's optimizer on the run's clock.

    Args:
        returned: The scheduler that `Task.optimizer` has returned, or None. It has no saved state, because a resume repeats its steps.
        own: The schedulers that the task steps itself.
    """

    def __init__(self, optimizer: Optimizer, returned: Any, own: Sequence[Any]) -> None:
        self._optimizer, self._returned, self._own = optimizer, returned, own
        self._initial = rates_of(optimizer)
        self._returned_steps = 0
        self._num_steps = 0  # of the optimizer, including those that it has skipped
        self._origins = [getattr(each, "last_epoch", 0) for each in own]
        if returned is not None:  # it skips the steps that this peer has missed, also before the peer's first step
            warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before")

    @property
    def has_stepped(self) -> bool:
        return self._num_steps > 0

    def advance_to(self, step: int) -> None:
        """Prepare the optimizer step that follows this many steps of the run."""
        if self._returned is not None:
            _advance(self._returned, step - self._returned_steps)
            self._returned_steps = max(step, self._returned_steps)
        # A single step does not show whether the task steps a scheduler each time, or only once per epoch.
        missed = max(step - self._num_steps, 0) if self._num_steps > 1 else 0
        for scheduler, origin in zip(self._own, self._origins, strict=True):
            if missed and getattr(scheduler, "last_epoch", 0) - origin == self._num_steps:
                _advance(scheduler, missed)
        self._num_steps += missed + 1

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the schedule that the task runs itself, or {} if it has none."""
        if self._returned is not None or not (self._own or rates_of(self._optimizer) != self._initial):
            return {}
        table = TensorTable()
        states = [encode(_storable(each.state_dict()), table.add) for each in self._own]
        return {"steps": self._num_steps, "states": json.dumps(states), "tensors": table.tensors}

    def kept_settings(self, state: Mapping[str, Any]) -> tuple[str, ...]:
        """Return the settings of the parameter groups that a resume with this result of `state_dict` must not load."""
        return SCHEDULED if self._returned is not None else () if state else ("lr",)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state:
            self._num_steps = int(state["steps"])
            for scheduler, saved in zip(self._own, json.loads(state["states"]), strict=False):
                scheduler.load_state_dict(scheduler.state_dict() | decode(saved, state["tensors"], CPU))


def _advance(scheduler: Any, steps: int) -> None:
    for _ in range(steps):
        scheduler.step()


def _storable(state: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out functions and other objects, which the scheduler's constructor creates again."""
    values = {}
    for name, value in state.items():
        with suppress(Unsupported):
            encode(value, id)
            values[name] = value
    return values
