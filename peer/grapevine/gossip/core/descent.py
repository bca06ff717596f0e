"""Describes how an optimizer turns a gradient into a step, as far as the algorithms need that."""

import math
from typing import Any, Final, NamedTuple

#: These divide each element of a gradient by its usual magnitude, so that a usual step changes each weight by about the learning rate.
_ADAPTIVE: Final = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop")
_NORMALIZING: Final = ("Adam", "AdamW", "Muon")


class Descent(NamedTuple):
    """The step size of an optimizer.

    Attributes:
        rate: Its largest learning rate, at the peak of the schedule. 0 means that nothing is known about its steps. For Muon, it is
            the rate with which Adam makes steps of the same size.
        gain: The factor by which its momentum multiplies the total effect of a gradient.
        is_adaptive: Whether it normalizes the gradient, as Adam does.
    """

    rate: float = 0.0
    gain: float = 1.0
    is_adaptive: bool = False


UNKNOWN: Final = Descent()


def descent_of(*optimizers: Any) -> Descent:
    """Return the description of torch's own optimizers, which share one gradient.

    It is UNKNOWN if one has another class, or if only some are adaptive, because no single rate then describes their steps.
    """
    rates, gains, kinds = zip(*map(_descent_of_one, optimizers), strict=True)
    return Descent(max(rates), max(gains), kinds[0]) if all(rates) and len({*kinds}) == 1 else UNKNOWN


def normalizes_steps(optimizer: Any) -> bool:
    """Return whether it is torch's Adam, AdamW or Muon, or a subclass. Any other class counts if it has one of these in its name."""
    return any(
        base.__name__ == name if base.__module__.startswith("torch.optim") else name in base.__name__
        for base in type(optimizer).__mro__
        for name in _NORMALIZING
    )


def _descent_of_one(optimizer: Any) -> Descent:
    import torch  # the launcher of scripts imports this module, and must start before torch is loaded

    if type(optimizer) is torch.optim.Muon:
        rates = [
            _rate(group) * _muon_step(group, each.shape) for group in optimizer.param_groups for each in group["params"]
        ]
        return Descent(max(rates, default=0.0), is_adaptive=True)
    is_adaptive = any(type(optimizer) is getattr(torch.optim, name) for name in _ADAPTIVE)
    if not (is_adaptive or type(optimizer) is torch.optim.SGD):
        return UNKNOWN
    groups = optimizer.param_groups
    gain = max((1 - group.get("dampening", 0)) / max(1 - group.get("momentum", 0), 1e-3) for group in groups)
    return Descent(max(map(_rate, groups)), float(gain), is_adaptive)


def _rate(group: dict[str, Any]) -> float:
    return max(float(group.get(key, 0.0)) for key in ("lr", "initial_lr", "max_lr"))


def _muon_step(group: dict[str, Any], shape: tuple[int, ...]) -> float:
    """Return the root mean square of Muon's step at the rate 1. The step is an orthogonal matrix, times a factor for its shape."""
    return 0.2 if group.get("adjust_lr_fn") == "match_rms_adamw" else 1 / math.sqrt(max(shape[1], 1))
