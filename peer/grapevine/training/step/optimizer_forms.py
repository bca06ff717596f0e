"""Reads the result of `Task.optimizer`: pairs of an optimizer and a scheduler, or a form of Lightning's `configure_optimizers`."""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.training.task import Optimizer, TaskError, suggest

_OF_OPTIMIZER: Final = ("optimizer", "lr_scheduler", "monitor")
_OF_SCHEDULER: Final = ("scheduler", "interval", "frequency", "monitor", "strict", "name")


class Scheduled(NamedTuple):
    """A scheduler that Grapevine steps.

    Attributes:
        interval: "step" or "epoch". The scheduler is stepped after each `frequency` of them.
        monitor: The metric of a plateau scheduler; "" for any other one.
        strict: Whether a validation without that metric is an error.
        is_bare: Whether it is the second item of a pair, and counts steps only for that reason.
        has_interval: Whether the task has said what the scheduler counts.
    """

    scheduler: Any
    interval: str
    frequency: int = 1
    monitor: str = ""
    strict: bool = True
    is_bare: bool = False
    has_interval: bool = False


def is_optimizer(value: object) -> bool:
    return all(hasattr(value, name) for name in ("step", "param_groups"))


def groups_of(optimizers: Iterable[Optimizer]) -> list[dict[str, Any]]:
    return [group for optimizer in optimizers for group in optimizer.param_groups]


def drives(scheduler: object, optimizer: Optimizer) -> bool:
    """Return whether a scheduler may change an optimizer, or the one that it wraps. A scheduler without `optimizer` may change any."""
    target: Any = getattr(scheduler, "optimizer", None)
    if target is optimizer or not is_optimizer(target):
        return True
    return not _parameter_ids(target).isdisjoint(_parameter_ids(optimizer))


def _parameter_ids(optimizer: Optimizer) -> set[int]:
    return {id(param) for group in optimizer.param_groups for param in group["params"]}


def parse(result: Any, subject: str, monitors: Mapping[str, str]) -> tuple[list[Optimizer], list[Scheduled]]:
    """Return the optimizers and their schedulers. Raises TaskError.

    Args:
        subject: The beginning of an error message.
        monitors: The default metric of a plateau scheduler, for the modes "min" and "max".
    """
    optimizers: list[Any] = []
    made: list[Scheduled] = []

    def add_schedulers(values: Any, monitor: object = None, *, is_bare: bool = False) -> None:
        made.extend(
            _scheduled(each, subject, monitor, monitors, is_bare=is_bare) for each in values if each is not None
        )

    def add(value: Any) -> None:
        if isinstance(value, Mapping):
            _check_keys(value, _OF_OPTIMIZER, subject)
            optimizers.append(value.get("optimizer"))
            add_schedulers([value.get("lr_scheduler")], value.get("monitor"))
        elif not _is_list(value):
            optimizers.append(value)
        elif len(value) == 2 and not _has_optimizer(value[1]):
            first, second = ([*each] if _is_list(each) else [each] for each in value)
            optimizers.extend(first)
            add_schedulers(second, is_bare=not any(map(_is_list, value)))
        else:
            for each in value:
                add(each)

    add(result)
    if not (
        optimizers and all(map(is_optimizer, optimizers)) and all(hasattr(each.scheduler, "step") for each in made)
    ):
        raise TaskError(
            f"{subject} must return an optimizer, a pair (optimizer, scheduler), a list of these, or a form of Lightning's "
            f"configure_optimizers, not {_describe(result)}."
        )
    return optimizers, made


def _has_optimizer(value: Any) -> bool:
    if _is_list(value):
        return any(map(_has_optimizer, value))
    return is_optimizer(value) or (isinstance(value, Mapping) and "optimizer" in value)


def _describe(value: Any) -> str:
    return f"({', '.join(map(_describe, value))})" if _is_list(value) else type(value).__name__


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
    strict = bool(settings.get("strict", True))
    return Scheduled(scheduler, interval, frequency, name, strict, is_bare and not is_plateau, "interval" in settings)


def _is_list(value: object) -> bool:
    return isinstance(value, tuple | list)


def _check_keys(settings: Mapping[Any, Any], known: tuple[str, ...], subject: str) -> None:
    for key in (key for key in settings if key not in known):
        raise TaskError(f"{subject} returns the unknown key {key!r}; {suggest(str(key), known)}.")
