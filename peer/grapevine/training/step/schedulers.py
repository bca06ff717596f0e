"""Steps the schedulers of a task's optimizers with the steps, the epochs and the validations of the run."""

import json
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from grapevine.checkpoints.encoding import TensorTable, Unsupported, decode, encode
from grapevine.members.validation import metric_name
from grapevine.training.devices import CPU
from grapevine.training.step.learning_rates import SCHEDULED, rates_of
from grapevine.training.step.optimizer_forms import Scheduled, drives
from grapevine.training.task import Optimizer, TaskError, suggest


class Schedulers:
    """Keeps the schedulers of a task's optimizers on the run's clock.

    Args:
        returned: Those that `Task.optimizer` has returned. They have no saved state, because a resume repeats their steps.
        own: Those that the task steps itself.

    Attributes:
        plateaus: The returned ones that get a metric.
    """

    def __init__(self, optimizers: Sequence[Optimizer], returned: Sequence[Scheduled], own: Sequence[Any]) -> None:
        self.returned, self.plateaus = returned, [each for each in returned if each.monitor]
        self._own = own
        self._initial = {id(each): rates_of(each) for each in optimizers}
        self._counts = dict.fromkeys(map(id, returned), 0)  # of the steps of each returned one
        self._num_steps = 0  # of the optimizers, including those that they have skipped
        self._num_validations = 0
        self._origins = [getattr(each, "last_epoch", 0) for each in own]
        if returned or own:  # they skip the steps that this peer has missed, also before the peer's first step
            warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before")

    @property
    def has_stepped(self) -> bool:
        return self._num_steps > 0

    @property
    def counts_epochs(self) -> bool:
        return any(each.interval == "epoch" and not each.monitor for each in self.returned)

    def follow_steps(self, steps: int) -> None:
        """Step the returned schedulers that count steps, until they have had this many."""
        self._follow("step", steps)

    def follow_epochs(self, epochs: int) -> None:
        self._follow("epoch", epochs)

    def _follow(self, interval: str, count: int) -> None:
        for each in self.returned:
            if each.interval == interval and not each.monitor:
                _advance(each.scheduler, self._take(each, count))

    def _take(self, scheduled: Scheduled, count: int) -> int:
        """Return how many further steps a scheduler needs after this many of its intervals."""
        missing = max(count // scheduled.frequency - self._counts[id(scheduled)], 0)
        self._counts[id(scheduled)] += missing
        return missing

    def validated(self, metrics: Mapping[str, float], epochs: int | None) -> None:
        """Step the plateau schedulers. Raises TaskError.

        Args:
            epochs: How many have ended, or None if the run has no epochs. Epochs without a validation count for the patience unless
                this one is an improvement.
        """
        self._num_validations += 1
        for each in self.plateaus:
            if (value := monitored(each, metrics)) is not None:
                best, counts_epochs = each.scheduler.best, epochs is not None and each.interval == "epoch"
                for _ in range(self._take(each, epochs or 0 if counts_epochs else self._num_validations)):
                    each.scheduler.step(value)
                    if each.scheduler.best != best:
                        break

    def advance_to(self, step: int) -> None:
        """Prepare the optimizer step that follows this many steps of the run."""
        self.follow_steps(step)
        # A single step does not show whether the task steps a scheduler each time, or only once per epoch.
        missed = max(step - self._num_steps, 0) if self._num_steps > 1 else 0
        for scheduler, origin in zip(self._own, self._origins, strict=True):
            if missed and getattr(scheduler, "last_epoch", 0) - origin == self._num_steps:
                _advance(scheduler, missed)
        self._num_steps += missed + 1

    def state_dict(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the state of the schedule that the task runs itself for an optimizer, or {} if it has none."""
        own = self._own_of(optimizer)
        if self._has_returned(optimizer) or not (own or rates_of(optimizer) != self._initial[id(optimizer)]):
            return {}
        table = TensorTable()
        states = [encode(_storable(each.state_dict()), table.add) for each in own]
        return {"steps": self._num_steps, "states": json.dumps(states), "tensors": table.tensors}

    def kept_settings(self, optimizer: Optimizer, state: Mapping[str, Any]) -> tuple[str, ...]:
        """Return the settings of the parameter groups that a resume with this result of `state_dict` must not load."""
        return SCHEDULED if self._has_returned(optimizer) else () if state else ("lr",)

    def load_state_dict(self, optimizer: Optimizer, state: Mapping[str, Any]) -> None:
        if state:
            self._num_steps = int(state["steps"])
            for scheduler, saved in zip(self._own_of(optimizer), json.loads(state["states"]), strict=False):
                scheduler.load_state_dict(scheduler.state_dict() | decode(saved, state["tensors"], CPU))

    def _has_returned(self, optimizer: Optimizer) -> bool:
        return any(drives(each.scheduler, optimizer) for each in self.returned)

    def _own_of(self, optimizer: Optimizer) -> list[Any]:
        return [each for each in self._own if each.optimizer is optimizer]


def monitored(plateau: Scheduled, metrics: Mapping[str, float]) -> float | None:
    """Return the value for a plateau scheduler. Raise TaskError if it is missing, unless the scheduler is not `strict`."""
    if (name := metric_name(plateau.monitor, metrics)) is None and plateau.strict:
        raise TaskError(
            f"ReduceLROnPlateau monitors {plateau.monitor!r}, but the validation has no such metric; {suggest(plateau.monitor, metrics)}."
        )
    return None if name is None else metrics[name]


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
