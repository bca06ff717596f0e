"""Infers a script's planned number of steps from its framework or its learning-rate schedule."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from torch.optim import Optimizer
from torch.optim.lr_scheduler import PolynomialLR

from grapevine.scripts.runtime.progress import running_frameworks
from grapevine.scripts.runtime.state.optimizer_state import schedulers_of
from grapevine.scripts.system.torch_internals import MILESTONES
from grapevine.sites.torch_internals import INNER_SCHEDULERS

OF_FRAMEWORKS: Final[dict[str, Callable[[Any], float]]] = {
    "Trainer": lambda trainer: trainer.state.max_steps - trainer.state.global_step + 1,
    "Lightning": lambda trainer: trainer.estimated_stepping_batches,
    "Ignite": lambda engine: engine.state.max_epochs * engine.state.epoch_length,
}


def planned_steps(optimizers: list[Optimizer], *, has_epochs: bool = False) -> int:
    """Return the steps of a training loop, or 0 if they are unknown. Call this in its second step.

    Args:
        has_epochs: Whether the length of an epoch is known. It is a safer measure than `T_max`, after which a schedule can go on.
    """
    for name, runner in running_frameworks():
        with suppress(Exception):  # the training is endless, or this is another version
            return max(int(OF_FRAMEWORKS[name](runner)), 0)
    schedulers = schedulers_of(optimizers)
    # Any other scheduler counts epochs, or was used by an earlier loop.
    counting = {id(each.optimizer) for each in schedulers if each.last_epoch == 1}
    return max((_length(each, has_epochs) for each in schedulers if id(each.optimizer) in counting), default=0)


def _length(scheduler: Any, has_epochs: bool) -> int:
    """Return the number of steps of a whole schedule, or 0. The functions of transformers have it as an argument."""
    if milestones := getattr(scheduler, MILESTONES, None):
        return (
            int(milestones[-1] + last) if (last := _length(getattr(scheduler, INNER_SCHEDULERS)[-1], has_epochs)) else 0
        )
    given = vars(scheduler) | getattr(getattr(scheduler, "lr_lambdas", [None])[0], "keywords", {})
    names = ["total_steps", "num_training_steps"]
    if isinstance(scheduler, PolynomialLR):
        names.append("total_iters")
    if not has_epochs:
        names.append("T_max")
    return next((int(given[name]) for name in names if isinstance(given.get(name), int | float)), 0)
