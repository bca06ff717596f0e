"""Describes how an optimizer turns a gradient into a step, as far as gossip/robustness/shortening.py needs that."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

#: These divide each element of a gradient by its usual magnitude, so that a usual step changes each weight by about the learning rate.
_ADAPTIVE: Final = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop")


class Descent(NamedTuple):
    """The step size of an optimizer.

    Attributes:
        rate: Its largest learning rate, at the peak of the schedule. 0 means that nothing is known about its steps.
        gain: The factor by which its momentum multiplies the total effect of a gradient.
        is_adaptive: Whether it normalizes the gradient, as Adam does.
    """

    rate: float = 0.0
    gain: float = 1.0
    is_adaptive: bool = False


UNKNOWN: Final = Descent()


def descent_of(optimizer: Any) -> Descent:
    """Return the description of one of torch's own optimizers, and UNKNOWN for any other one."""
    import torch  # the launcher of scripts imports this module, and must start before torch is loaded

    is_adaptive = any(type(optimizer) is getattr(torch.optim, name) for name in _ADAPTIVE)
    if not (is_adaptive or type(optimizer) is torch.optim.SGD):
        return UNKNOWN
    groups = optimizer.param_groups
    rate = max(float(group.get(key, 0.0)) for group in groups for key in ("lr", "initial_lr", "max_lr"))
    gain = max((1 - group.get("dampening", 0)) / max(1 - group.get("momentum", 0), 1e-3) for group in groups)
    return Descent(rate, float(gain), is_adaptive)
