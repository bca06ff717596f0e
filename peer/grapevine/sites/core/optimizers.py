"""Reads the parameters and restores the numbers of any optimizer, also of one that a framework has wrapped."""

from typing import Any, Final

from torch.optim import Optimizer

from grapevine.sites.core.step_settings import numbers, replace
from grapevine.training.step.copy_search import parameters_of as parameters_of

#: These packages wrap the optimizers of the user.
WRAPPING_PACKAGES: Final = {"accelerate", "lightning", "lightning_fabric", "pytorch_lightning"}


class StateError(Exception):
    """The training state can't be serialized, or does not match the script."""


def without_wrapper(optimizer: Any) -> Optimizer:
    """Unwrap an optimizer that a framework has wrapped. Other optimizers are returned unchanged."""
    is_wrapper = type(optimizer).__module__.partition(".")[0] in WRAPPING_PACKAGES
    inner: Optimizer = getattr(optimizer, "optimizer", optimizer) if is_wrapper else optimizer
    return inner


def restore_numbers(group: dict[str, Any], values: dict[str, Any]) -> None:
    own = numbers(group)
    for name, value in values.items():
        if name in own and own[name] != value:
            replace(group, name, value)
