"""Finds the learning-rate schedulers of a script, reads their positions, and takes back their steps. schedule.py decides when."""

import gc
import math
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from grapevine.sites.api.instances import instances_of
from grapevine.sites.api.replica import refusal
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import without_wrapper
from grapevine.sites.core.step_settings import rate_of, replace
from grapevine.sites.torch_internals import INNER_SCHEDULERS
from grapevine.system.user_code import signature_of

#: The settings of a parameter group that schedulers change.
SCHEDULED: Final = ("lr", "momentum", "betas", "weight_decay")
#: A longer list in a scheduler is a table of rates.
MAX_PARTS: Final = 64
#: `reductions_of` counts from this learning rate, which is above any real one.
HIGHEST_RATE: Final = 1e4


def can_follow(scheduler: Any) -> bool:
    """Return whether a site can tell the position of a scheduler, and advance it."""
    try:
        position_of(scheduler)
        signature_of(scheduler.step).bind()
    except ClusterError, TypeError:
        return isinstance(scheduler, ReduceLROnPlateau)
    return True


def position_of(scheduler: Any) -> int:
    """Return how often a scheduler has been stepped. Raises ClusterError."""
    if isinstance(steps := getattr(scheduler, "last_epoch", None), int):
        return steps
    if inner := getattr(scheduler, INNER_SCHEDULERS, None):
        return position_of(inner[0])
    raise refusal(
        f"scheduler: {type(scheduler).__name__} does not count its steps in `last_epoch`; pass a scheduler of "
        "torch.optim.lr_scheduler without a wrapper, or compute the learning rate from the step. With accelerate, leave it "
        "out of `prepare`"
    )


def optimizer_of(scheduler: Any) -> Any:
    return without_wrapper(getattr(scheduler, "optimizer", None))


def advance(scheduler: Any, position: int) -> None:
    if (missing := position - position_of(scheduler)) > 0:
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # the optimizer has not stepped
            for _ in range(missing):
                scheduler.step()


def reductions_of(scheduler: ReduceLROnPlateau) -> int:
    """Return a number that grows by one with each reduction. It follows from the rate, so a restart does not change it."""
    rate = max(rate_of(scheduler.optimizer.param_groups), 1e-30)
    return max(round(math.log(rate / HIGHEST_RATE) / math.log(max(scheduler.factor, 1e-30))), 0)


def reduce_rate(scheduler: ReduceLROnPlateau, reductions: int) -> None:
    """Let the scheduler run out of patience until it has this result of `reductions_of`, or its lowest rate."""
    before = None
    while reductions_of(scheduler) < reductions and before != (before := rate_of(scheduler.optimizer.param_groups)):
        scheduler.num_bad_epochs, scheduler.cooldown_counter = scheduler.patience, 0
        scheduler.step(scheduler.mode_worse)


def other_schedulers(optimizers: Sequence[Optimizer], known: Sequence[Any]) -> list[Any]:
    """Return the schedulers of these optimizers that the script has not passed, except for the parts of another scheduler."""

    def find() -> list[Any]:
        found = [each for each in instances_of(LRScheduler) if optimizer_of(each) in optimizers and can_follow(each)]
        taken = {*map(id, known), *(id(part) for each in (*found, *known) for part in _parts_of(each)[1:])}
        return [each for each in found if id(each) not in taken]

    if not find():
        return []
    gc.collect()  # all ranks must find the same ones
    return find()


def _parts_of(scheduler: Any) -> list[Any]:
    """Return a scheduler, and then all that it contains."""
    parts = [scheduler]
    for part in parts:
        parts += [each for each in _values_of(part) if issubclass(type(each), LRScheduler) and each not in parts]
    return parts


def _values_of(owner: object) -> Iterator[object]:
    for value in getattr(owner, "__dict__", {}).values():
        yield from value[:MAX_PARTS] if type(value) in (list, tuple) else [value]


class SavedScheduler:
    """A scheduler and its settings in the optimizer, as they are now."""

    def __init__(self, scheduler: Any) -> None:
        self._states = [(each, _copied(getattr(each, "__dict__", {}))) for each in _parts_of(scheduler)]
        self._groups = [
            (group, {name: _copied(group[name]) for name in SCHEDULED if name in group})
            for group in getattr(optimizer_of(scheduler), "param_groups", ())
        ]

    def restore(self) -> None:
        for scheduler, state in self._states:
            vars(scheduler).update(state)
        for group, values in self._groups:
            for name, value in values.items():
                replace(group, name, value)


def _copied(value: Any) -> Any:
    return value.clone() if isinstance(value, Tensor) else dict(value) if isinstance(value, dict) else value
