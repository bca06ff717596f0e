"""Checks the arguments of `grapevine.Gossip` that its daemon does not check."""

import math
from typing import Any

from torch import nn
from torch.optim import Optimizer

from grapevine.sites.api.replica import refusal, refuse_known_classes
from grapevine.sites.core.optimizers import without_wrapper
from grapevine.training.step.weight_copies import SWAPS


def as_list(value: Any) -> list[Any]:
    return [] if value is None else list(value) if isinstance(value, list | tuple) else [value]


def checked_optimizers(model: object, optimizer: object) -> list[Optimizer]:
    """Return the optimizers without the wrappers of frameworks. Raises ClusterError, also for an invalid model."""
    optimizers = [*dict.fromkeys(map(without_wrapper, as_list(optimizer)))]
    refuse_known_classes(model, *optimizers)
    if not isinstance(model, nn.Module):
        raise refusal(f"model must be an nn.Module, not {type(model).__name__}; put several into an nn.ModuleList")
    if wrapper := next((each for each in optimizers if type(each).__name__.startswith("ScheduleFreeWrapper")), None):
        raise refusal(SWAPS.format(type(getattr(wrapper, "base", wrapper)).__name__))
    if not optimizers or not all(isinstance(each, Optimizer) for each in optimizers):
        raise refusal(f"optimizer must be a torch.optim.Optimizer or a list of them, not {type(optimizer).__name__}")
    for each in optimizers:
        try:
            each.register_step_post_hook(lambda *_: None).remove()
        except AttributeError:
            raise refusal(f"{type(each).__name__} has no step hooks; pass the optimizer that it wraps") from None
    return optimizers


def check_numbers(step: object, batch_size: object, weight: object) -> None:
    """Raise ClusterError for an invalid value."""
    if type(step) is not int or step < 0:
        raise refusal(f"step must be an int of at least 0, not {step!r}")
    if batch_size is not None and (type(batch_size) is not int or batch_size < 1):
        raise refusal(f"batch_size must be an int of at least 1, not {batch_size!r}")
    if weight is not None and not (isinstance(weight, int | float) and 0 < weight < math.inf):
        raise refusal(f"weight must be a number above 0, not {weight!r}")
