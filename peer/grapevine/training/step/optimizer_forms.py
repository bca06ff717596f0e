"""Reads the result of `Task.optimizer`: an optimizer, a pair of it and a scheduler, or a form of Lightning's `configure_optimizers`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.training.task import AS_SCRIPT, TaskError, suggest

_OF_OPTIMIZER: Final = ("optimizer", "lr_scheduler", "monitor")
_OF_SCHEDULER: Final = ("scheduler", "interval", "frequency", "monitor", "strict", "name")


class Scheduled(NamedTuple):
    """A scheduler that Grapevine steps.

    Attributes:
        interval: "step" or "epoch". The scheduler is stepped after each `frequency` of them.
        monitor: The metric of a plateau scheduler; "" for any other one.
        strict: Whether a validation without that metric is an error.
        is_bare: Whether the task has not said what the scheduler counts.
    """

    scheduler: Any
    interval: str
    frequency: int = 1
    monitor: str = ""
    strict: bool = True
    is_bare: bool = False


def is_optimizer(value: object) -> bool:
    return all(hasattr(value, name) for name in ("step", "param_groups"))


def parse(result: Any, subject: str, monitors: Mapping[str, str]) -> tuple[Any, list[Scheduled]]:
    """Return the optimizer and its schedulers. Raises TaskError.

    Args:
        subject: The beginning of an error message.
        monitors: The default metric of a plateau scheduler, for the modes "min" and "max".
    """
    found = f"({', '.join(type(each).__name__ for each in result)})" if _is_list(result) else type(result).__name__
    if _is_list(result) and len(result) == 1:
        result = result[0]
    optimizers, schedulers, monitor, is_bare = [result], [], None, False
    if isinstance(result, Mapping):
        _check_keys(result, _OF_OPTIMIZER, subject)
        optimizers, schedulers, monitor = [result.get("optimizer")], [result.get("lr_scheduler")], result.get("monitor")
    elif _is_list(result) and len(result) == 2:
        optimizers, schedulers = ([*each] if _is_list(each) else [each] for each in result)
        is_bare = not any(map(_is_list, result))
    elif _is_list(result):
        optimizers = [*result]
    if (
        sum(
            is_optimizer(each) or (isinstance(each, Mapping) and "optimizer" in each)
            for each in optimizers + schedulers
        )
        > 1
    ):
        raise TaskError(
            f"{subject} returns several optimizers, but a task has one; use parameter groups, or {AS_SCRIPT}."
        )
    made = [_scheduled(each, subject, monitor, monitors, is_bare=is_bare) for each in schedulers if each is not None]
    if (
        len(optimizers) != 1
        or not is_optimizer(optimizers[0])
        or not all(hasattr(each.scheduler, "step") for each in made)
    ):
        raise TaskError(f"{subject} must return one optimizer or a pair (optimizer, scheduler), not {found}.")
    return optimizers[0], made


def _scheduled(value: Any, subject: str, monitor: object, monitors: Mapping[str, str], *, is_bare: bool) -> Scheduled:
    is_bare = is_bare and not isinstance(value, Mapping)
    settings = value if isinstance(value, Mapping) else {"scheduler": value}
    _check_keys(settings, _OF_SCHEDULER, subject)
    scheduler, frequency = settings.get("scheduler"), settings.get("frequency", 1)
    is_plateau = isinstance(scheduler, ReduceLROnPlateau)
    if (interval := settings.get("interval", "step" if is_bare and not is_plateau else "epoch")) not in (
        "step",
        "epoch",
    ):
        raise TaskError(f"{subject} returns the interval {interval!r}; use 'step' or 'epoch'.")
    if not isinstance(frequency, int) or frequency < 1:
        raise TaskError(f"{subject} returns the frequency {frequency!r}; use a positive integer.")
    name = (
        str(settings.get("monitor") or monitor or monitors[scheduler.mode])
        if isinstance(scheduler, ReduceLROnPlateau)
        else ""
    )
    return Scheduled(
        scheduler, interval, frequency, name, bool(settings.get("strict", True)), is_bare and not is_plateau
    )


def _is_list(value: object) -> bool:
    return isinstance(value, tuple | list)


def _check_keys(settings: Mapping[Any, Any], known: tuple[str, ...], subject: str) -> None:
    for key in (key for key in settings if key not in known):
        raise TaskError(f"{subject} returns the unknown key {key!r}; {suggest(str(key), known)}.")
