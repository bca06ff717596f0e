"""Checks the arguments of `grapevine.Gossip` that its daemon does not check."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer

from grapevine.options.request import ClusterRequest
from grapevine.scripts.gossip.api.replica import refusal, refuse_known_classes
from grapevine.scripts.runtime.state.optimizer_state import without_wrapper

DEFAULTS: Final = {"algorithm": "dpsgd", "whole_batches": True}
#: The options of `grapevine.join` that need patches.
REFUSED: Final = {
    "split": "each site computes its own batches",
    "whole_batches": "each site computes its own batches",
    "site_steps": "all sites run the same steps; give a small site a smaller batch, or let it repeat its data",
    "freeze_batch_norm": "call eval() on the BatchNorm layers instead",
}


def as_list(value: Any) -> list[Any]:
    return [] if value is None else list(value) if isinstance(value, list | tuple) else [value]


def checked_optimizers(model: object, optimizer: object) -> list[Optimizer]:
    """Return the optimizers without the wrappers of frameworks. Raises ClusterError, also for an invalid model."""
    optimizers = [*dict.fromkeys(map(without_wrapper, as_list(optimizer)))]
    refuse_known_classes(model, *optimizers)
    if not isinstance(model, nn.Module):
        raise refusal(f"model must be an nn.Module, not {type(model).__name__}; put several into an nn.ModuleList")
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


def check_options(options: Mapping[str, object]) -> None:
    for name, reason in REFUSED.items():
        if options.get(name) is not None:
            raise refusal(f"grapevine.Gossip has no option {name}; {reason}")


def check_request(request: ClusterRequest) -> None:
    """Raise ClusterError if the options, including those of a config file, need another engine."""
    if not request.is_gossip or request.sums_gradients:
        raise refusal(
            f"grapevine.Gossip exchanges models, but {request.options['algorithm']} all-reduces each gradient; use dpsgd "
            "or matcha, or ring-all-reduce with local_steps"
        )
    check_options({"site_steps": request.site_steps or None, "freeze_batch_norm": request.freeze_batch_norm})
