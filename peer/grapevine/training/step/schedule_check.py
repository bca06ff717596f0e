"""Tries a copy of a bare scheduler. Grapevine steps it with each step, but most programs give its lengths in epochs."""

import copy
import warnings
from typing import Any, Final

from torch.optim.lr_scheduler import ChainedScheduler, CosineAnnealingLR, SequentialLR

from grapevine.system.user_errors import describe_error
from grapevine.training.model.references import tensors_in
from grapevine.training.model.rollback import SMALL, Rollback
from grapevine.training.step.learning_rates import rates_of
from grapevine.training.task import Optimizer, Task, TaskError

#: The beginning of a run is its first twentieth, but no more steps than a program may have epochs.
PARTS, MIN_STEPS, MAX_STEPS = 20, 3, 300
#: The learning ends there if the beginning has this share of the sum of all rates, or if they then stay at this fraction of their peak.
SHARE: Final = 0.8
FLOOR: Final = 0.05


def check_bare_scheduler(
    task: Task, optimizer: Optimizer, scheduler: Any, num_steps: int | None, epoch_steps: float
) -> None:
    """Raise TaskError if a scheduler would end the learning, or its own schedule, at the beginning of the run.

    Args:
        num_steps: The length of the run. If it is unknown, the first epoch counts as the beginning.
        epoch_steps: The steps of an epoch, or 0 if that is unknown.
    """
    first = min(num_steps // PARTS if num_steps else int(epoch_steps), MAX_STEPS)
    if first < MIN_STEPS or 0 < epoch_steps <= 1 or (copies := _copy(task, optimizer, scheduler)) is None:
        return
    rates, problem = list[float](), ""
    with Rollback([task]), warnings.catch_warnings(action="ignore"):
        try:
            for step in range(PARTS * first):
                if step:
                    copies[1].step()
                rates.append(max(each or 0.0 for each in rates_of(copies[0])))
        except Exception as error:
            problem = (
                f"it fails in step {len(rates)} ({describe_error(error)})" if num_steps or len(rates) <= first else ""
            )
    peak, later = max(rates[:first], default=0.0), {*rates[first:]}
    if (
        peak > 0
        and later
        and (sum(rates[:first]) > SHARE * sum(rates) or (len(later) == 1 and max(later) <= FLOOR * peak))
    ):
        problem = f"it lowers the learning rate from {peak:.3g} to {rates[first]:.3g} within the first {first} steps"
    elif rates and not problem:
        # A length that fits into the number of epochs may be in epochs, unless it is a plausible part of the steps too.
        epochs = min(num_steps / epoch_steps + 1, len(rates) // 4) if num_steps and epoch_steps else 0
        last = max((step for step in range(1, len(rates)) if rates[step] != rates[step - 1]), default=0)
        if 0 < last <= max(first, epochs) and rates[last] < rates[last - 1]:
            problem = f"it lowers the learning rate to {rates[last]:.3g} in step {last}, and then keeps that rate"
        elif 0 < (period := _cosine_steps(scheduler)) <= epochs:
            problem = f"it reaches its lowest rate after {period} of {num_steps} steps"
    if problem:
        raise TaskError(
            f"optimizer() of task {task.name!r} returns a {type(scheduler).__name__}, which counts steps, so {problem}; if its lengths are "
            'epochs, return (optimizer, {"scheduler": scheduler, "interval": "epoch"}), and if they are steps, use "interval": "step".'
        )


def _cosine_steps(scheduler: Any) -> int:
    """Return the length of a cosine schedule, also as the last part of a sequence. Return 0 for other schedules."""
    if isinstance(scheduler, SequentialLR | ChainedScheduler):
        parts = (each for value in vars(scheduler).values() if isinstance(value, list | tuple) for each in value)
        return _cosine_steps([each for each in parts if hasattr(each, "step")][-1])
    return scheduler.T_max if type(scheduler) is CosineAnnealingLR else 0


def _copy(task: Task, optimizer: Optimizer, scheduler: Any) -> tuple[Any, Any] | None:
    """Return copies of both that share all tensors of the model, or None if that is impossible."""
    try:
        other: Any = object.__new__(type(optimizer))
        groups = [
            {key: each if key == "params" else copy.deepcopy(each) for key, each in g.items()}
            for g in optimizer.param_groups
        ]
        vars(other).update(vars(optimizer), param_groups=groups)
        shared = [task, *(each for each in tensors_in([scheduler]) if each.numel() > SMALL or each.requires_grad)]
        made = copy.deepcopy(scheduler, {id(each): each for each in shared} | {id(optimizer): other})
    except Exception:
        return None
    return (other, made) if other.param_groups is groups else None
