"""Decides by how much a copy of the weights changes if the mixing changes the weights by 1.

Most copies change by the same amount. So a master weight keeps its remainder, and the slow weights of Lookahead keep their distance.

A schedule-free optimizer (Defazio et al., 2024) steps `z`, returns its running mean `x`, and holds `y = beta x + (1 - beta) z` in the
parameters. There the mixing counts as a part of the step, so `z` changes by up to `1 / (1 - beta)`. Then `x` depends only on the mixed `y`,
and is nearly equal at all sites. With a gain of 1, `z` would sum up the bias of a site's data, and `eval()` would give a useless model.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.training.step.copy_search import Copy, sample, summed

#: A copy with such a name is a moving average, which follows the mixed weights by itself.
AVERAGE: Final = re.compile(r"(\b|_)(ema|swa|avg|ax|averaged?|shadow)(\b|_)", re.IGNORECASE)
#: The weight of step k in `x` is between 1 / k and this number divided by k, during a warm-up. A high guess only lowers the gain a little.
NEWEST: Final = 3.0


def has_modes(optimizer: Any) -> bool:
    """Return whether an optimizer computes the final weights in `eval()`, as the schedule-free ones do."""
    return callable(getattr(optimizer, "eval", None))


def is_adaptive_schedule_free(optimizer: Any) -> bool:
    return has_modes(optimizer) and "SGD" not in type(optimizer).__name__


def is_evaluating(optimizer: Any) -> bool:
    is_training = optimizer.param_groups[0].get("train_mode", getattr(optimizer, "train_mode", True))
    return not is_training and has_modes(optimizer) and callable(getattr(optimizer, "train", None))


@torch.no_grad()
def try_eval(optimizer: Any, weights: Sequence[Tensor], roles: Mapping[str, Sequence[Copy]]) -> dict[str, list[float]]:
    """Call `eval()`, and undo it. Return for each role the sums of `a a`, `a b` and `b b`, for `slope`.

    There `a` is the distance from a parameter to its copy, and `b` the change by `eval()`. All tensors are plain ones.
    """
    kept = [each.clone() for each in weights]
    before = {role: [(sample(p).clone(), sample(c).clone()) for p, c in copies] for role, copies in roles.items()}
    optimizer.eval()
    sums = {}
    for role, copies in roles.items():
        pairs = zip(before[role], copies, strict=True)
        changes = [(tensor.to(own.device) - own, sample(now.parameter) - own) for (own, tensor), now in pairs]
        sums[role] = summed([[a * a.conj(), a * b.conj(), b * b.conj()] for a, b in changes]) or [0.0] * 3
    if callable(getattr(optimizer, "train", None)):
        optimizer.train()
    for each, values in zip(weights, kept, strict=True):
        each.copy_(values)
    return sums


def slope(aa: float, ab: float, bb: float, *, min_fit: float = 0.5) -> float:
    """Return by which multiple of their distance `eval()` moves the parameters towards a copy, or 0 if that does not describe it."""
    return ab / aa if ab * ab > aa * bb * min_fit else 0.0


def gain(role: str, slopes: Mapping[str, float], steps: int) -> float:
    """Return the gain of a role after this many steps of its optimizer."""
    if not steps:
        return 1.0
    if slopes.get(role) and (lowest := min(slopes.values())) < 0:
        beta, newest = 1 / (1 - lowest), min(NEWEST / steps, 1.0)
        of_mean = newest / (1 - beta + beta * newest)
        return 1 + (of_mean - 1) / slopes[role]
    return 0.0 if AVERAGE.search(role) else 1.0
