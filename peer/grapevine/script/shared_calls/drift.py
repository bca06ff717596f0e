"""Tells drift from real differences between machines.

What each machine computes by itself differs by rounding, and training amplifies that. A difference counts as drift if it is small or such a
computation can explain it, and if it does not return at once after its repair (recovery/healing.py). In both cases, the leader uses no
shard of a machine that differs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import torch
from torch import Tensor

from grapevine.protocols.shared_calls.fingerprints import TOLERANCE, Fingerprint, distance
from grapevine.script.shared_calls.tensors.digests import HALF_TOLERANCE

#: A difference of at most so many tolerances is small.
SMALL: Final = 10.0
#: While the weights agree, drift changes the inputs of a call or the gradients of its results by less than this fraction.
LARGE: Final = 0.3
#: A difference is real if it has survived so many repairs in a row.
MAX_REPAIRS: Final = 3


def is_slight(own: Fingerprint, other: Fingerprint) -> bool:
    """Return whether the difference of the weights is small."""
    return distance(own.weights, other.weights) <= SMALL * TOLERANCE


class Drift:
    """source: the machine that sends its weights after this step, which can be this one. was_healed: whether this one has ever got some.
    is_copying: it fast-forwards only because of drift. has_whole_call: whether it has computed a call of this step whole."""

    def __init__(self) -> None:
        self.source: int | None = None
        self.was_healed = self.is_copying = self.has_whole_call = False
        self.has_accelerator = False
        self._summed = set[int]()  # the ids of the parameters with an all-reduce since their last step
        self._is_coarse = False  # whether whole calls may use 16 bits or TF32
        self._own_steps = 0  # for so many further steps, the own computations of this machine can show
        self._num_repairs = 0
        self._calm_steps = 0  # since the last difference
        self._period = 1  # so many steps include each optimizer

    @property
    def is_possible(self) -> bool:
        """Whether this machine has lately computed results or gradients by itself."""
        return self.has_whole_call or self._own_steps > 0

    def see_whole_call(self) -> None:
        self.has_whole_call = True
        self._is_coarse |= torch.is_autocast_enabled("cpu")

    def see_agreement(self) -> None:
        """Record an equal fingerprint in a script without an optimizer. It stands for a step."""
        self._calm_steps += 1

    def see_sum(self, parameters: Iterable[Tensor]) -> None:
        self._summed.update(map(id, parameters))

    def see_step(self, parameters: Sequence[Tensor], num_optimizers: int) -> None:
        """Record a step with the right weights."""
        is_own = self.has_whole_call or any(
            id(each) not in self._summed and each.grad is not None for each in parameters
        )
        self._summed.difference_update(map(id, parameters))
        self.has_accelerator |= any(not each.is_cpu for each in parameters[-1:])
        self._is_coarse |= any(not each.is_cpu or each.itemsize < 4 for each in parameters[-1:])
        self._period, self._calm_steps, self.has_whole_call = num_optimizers, self._calm_steps + 1, False
        self._own_steps = num_optimizers if is_own else max(self._own_steps - 1, 0)

    def widen(self, mark: Fingerprint) -> Fingerprint:
        """Return a fingerprint that allows for the rounding of the whole calls in this step, whose results it may contain."""
        return mark._replace(tolerance=HALF_TOLERANCE) if self.has_whole_call and self._is_coarse else mark

    def explains(self, own: Fingerprint, other: Fingerprint) -> bool:
        """Return whether drift explains why two fingerprints differ, and count the repair that follows."""
        cause = own.difference(other)
        if cause == "settings" or not own.is_finite:
            return False
        if self.source is not None:
            return True
        self._num_repairs = self._num_repairs + 1 if self._calm_steps <= self._period else 1
        self._calm_steps = 0
        if self._num_repairs > MAX_REPAIRS:
            return False
        if cause == "weights":
            return self.is_possible or is_slight(own, other)
        limit = LARGE if self.is_possible else SMALL * TOLERANCE
        return own.distance_of_inputs(other) <= limit
