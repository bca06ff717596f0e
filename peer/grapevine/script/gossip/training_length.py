"""Finds out how many steps a script plans to make, from its framework or from its learning-rate schedule."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from torch.optim import Optimizer
from torch.optim.lr_scheduler import PolynomialLR

from grapevine.channel.gossip import Lengths
from grapevine.script.progress import running_frameworks
from grapevine.script.state.optimizer_state import schedulers_of
from grapevine.system.torch_internals import INNER_SCHEDULERS, MILESTONES

OF_FRAMEWORKS: Final[dict[str, Callable[[Any], float]]] = {
    "Trainer": lambda trainer: trainer.state.max_steps - trainer.state.global_step + 1,
    "Lightning": lambda trainer: trainer.estimated_stepping_batches,
    "Ignite": lambda engine: engine.state.max_epochs * engine.state.epoch_length,
}
IGNORED: Final = (
    "--site-steps has no effect, because another site does not know its number of steps; set it at all sites"
)
UNKNOWN: Final = "the length of the training is unknown; unless all sites make equally many steps, set --site-steps"


def planned_steps(optimizers: list[Optimizer]) -> int:
    """Call this in the second step of a training loop. 0: unknown."""
    for name, runner in running_frameworks():
        with suppress(Exception):  # the training is endless, or this is another version
            return max(int(OF_FRAMEWORKS[name](runner)), 0)
    schedulers = schedulers_of(optimizers)
    # Otherwise they count epochs, or an earlier loop has used them.
    counting = {id(each.optimizer) for each in schedulers if each.last_epoch == 1}
    return max((_length(each) for each in schedulers if id(each.optimizer) in counting), default=0)


def _length(scheduler: Any) -> int:
    """Return the number of steps of a whole schedule, or 0. The functions of transformers have it as an argument."""
    if milestones := getattr(scheduler, MILESTONES, None):
        return int(milestones[-1] + last) if (last := _length(getattr(scheduler, INNER_SCHEDULERS)[-1])) else 0
    given = vars(scheduler) | getattr(getattr(scheduler, "lr_lambdas", [None])[0], "keywords", {})
    names = "T_max", "total_steps", "num_training_steps", *["total_iters"] * isinstance(scheduler, PolynomialLR)
    return next((int(given[name]) for name in names if isinstance(given.get(name), int | float)), 0)


def describe(own: Lengths, shortest: Lengths) -> str:
    """Return a sentence about the steps of this site, or nothing if it makes them as usual."""
    if not any(shortest):
        return UNKNOWN
    if (ratio := own.over(shortest)) == 1:
        return ""
    if shortest.planned:
        lengths = f"this site plans {own.planned} steps, and the smallest one {shortest.planned}"
    else:
        lengths = f"an epoch has {own.epoch} batches here, and {shortest.epoch} at the smallest site"
    return f"{lengths}; so this one accumulates {ratio:.3g} gradients for a step. For more steps, give that site smaller batches"
