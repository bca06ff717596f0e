"""Combines the learning rates that a task's optimizer and schedulers set with the factors of Grapevine."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from grapevine.gossip.core.run_length import TICKS
from grapevine.training.step.optimizer_forms import groups_of
from grapevine.training.step.own_optimizer import has_step_hooks, takes_num_steps
from grapevine.training.task import Optimizer, Task, explained, overrides
from grapevine.training.torch_internals import step_post_hooks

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
        epochs: Returns how many epochs the run has finished.
        monitors: The default metric of a plateau scheduler, for the modes "min" and "max".
    """

    planned: Callable[[], int] = int
    ticks: Callable[[], int] = int
    step_ticks: Callable[[], int] = int
    steps: Callable[[bool], int] | None = None
    totals: Callable[[], tuple[int | None, int | None]] | None = None
    epochs: Callable[[], int] = int
    monitors: Mapping[str, str] = MappingProxyType({"min": "loss", "max": "accuracy"})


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
        self._task, self._totals = task, clock.totals or (lambda: (planned, num_steps))
        self.follows_length = self.takes_steps or overrides(task, "learning_rate_factor")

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
            if planned := self.clock.planned() or self._totals()[0] or by_time:
                return self._task.learning_rate_factor(min(samples_clock, planned), planned)
            return self._task.learning_rate_factor(samples_clock, None)

    def run_steps(self) -> int:
        """Return how many steps the run has finished, but less than the `num_training_steps` of the task."""
        steps = self.num_own_steps if self.clock.steps is None else self.clock.steps(self.steps_in_ticks)
        return min(steps, self.num_steps - 1) if self.takes_steps else steps


def rates_of(*optimizers: Optimizer) -> list[float | None]:
    return [None if group.get("lr") is None else float(group["lr"]) for group in groups_of(optimizers)]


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
