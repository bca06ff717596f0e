"""Distinguishes numerical drift from real mismatches between peers, such as different data.

Replicated computations round differently on each peer, and training amplifies the difference. A mismatch counts as drift if it is small
or a replicated computation can explain it, and if it does not return right after a weight broadcast (recovery/weight_broadcast.py).
Whatever the cause, the leader never uses a shard from a mismatched peer.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.tensors.digests import HALF_TOLERANCE
from grapevine.scripts.forward.protocol.fingerprints import TOLERANCE, Fingerprint, distance

#: A difference is small if it is at most this multiple of the fingerprint tolerance.
SMALL: Final = 10.0
#: While the weights agree, drift changes a forward pass's inputs or the gradients of its outputs by less than this fraction.
LARGE: Final = 0.3
#: A mismatch is real if it persists after this many consecutive repairs.
MAX_REPAIRS: Final = 3


def is_slight(own: Fingerprint, other: Fingerprint) -> bool:
    """Return whether the difference of the weights is small."""
    return distance(own.weights, other.weights) <= SMALL * TOLERANCE


class DriftDetector:
    """Tracks whether this peer may have drifted, and whether a repair is pending.

    Attributes:
        source: The peer that broadcasts its weights after this step, possibly this one. None if no repair is pending.
        was_repaired: Whether this peer was ever the target of a weight broadcast.
        is_copying: Whether this peer is fast-forwarding only to repair drift.
        has_replicated_call: Whether it replicated a forward pass in the current step.
        has_accelerator: Whether it trains on a device other than the CPU.
    """

    def __init__(self) -> None:
        self.source: int | None = None
        self.was_repaired = False
        self.is_copying = False
        self.has_replicated_call = False
        self.has_accelerator = False
        self._all_reduced = set[int]()  # the ids of the parameters with an all-reduce since their last step
        self._is_low_precision = False  # whether replicated passes may use 16-bit floats or TF32
        self._steps_at_risk = 0  # local computations can cause a mismatch for this many more steps
        self._num_repairs = 0
        self._matching_steps = 0  # steps since the last mismatch
        self._period = 1  # the number of steps in which each optimizer runs once

    @property
    def is_possible(self) -> bool:
        """Whether this peer recently computed outputs or gradients locally, which can cause drift."""
        return self.has_replicated_call or self._steps_at_risk > 0

    def record_replicated_call(self) -> None:
        """Record a replicated forward pass."""
        self.has_replicated_call = True
        if torch.is_autocast_enabled("cpu"):
            self._is_low_precision = True

    def record_match(self) -> None:
        """Record a matching fingerprint. In a script without an optimizer, it counts as a step."""
        self._matching_steps += 1

    def record_all_reduce(self, parameters: Iterable[Tensor]) -> None:
        """Record that the gradients of these parameters were all-reduced."""
        self._all_reduced.update(map(id, parameters))

    def record_step(self, parameters: Sequence[Tensor], num_optimizers: int) -> None:
        """Record an optimizer step on these parameters, outside a fast-forward."""
        ids = [*map(id, parameters)]
        others = [
            each
            for key, each in zip(ids, parameters, strict=True)
            if key not in self._all_reduced and each.grad is not None
        ]
        was_computed_locally = self.has_replicated_call or bool(others)
        self._all_reduced.difference_update(ids)
        if parameters:
            last = parameters[-1]
            if not last.is_cpu:
                self.has_accelerator = True
            if not last.is_cpu or last.itemsize < 4:
                self._is_low_precision = True
        self._period = num_optimizers
        self._matching_steps += 1
        self.has_replicated_call = False
        self._steps_at_risk = num_optimizers if was_computed_locally else max(self._steps_at_risk - 1, 0)

    def widen(self, fingerprint: Fingerprint) -> Fingerprint:
        """Return the fingerprint with a wider tolerance if it may include outputs of this step's low-precision replicated passes."""
        return (
            fingerprint._replace(tolerance=HALF_TOLERANCE)
            if self.has_replicated_call and self._is_low_precision
            else fingerprint
        )

    def explains(self, own: Fingerprint, other: Fingerprint) -> bool:
        """Return whether drift explains why two fingerprints differ, and count the repair that follows."""
        cause = own.difference(other)
        if cause in ("settings", "labels") or not own.is_finite:
            return False
        if self.source is not None:
            return True
        self._num_repairs = self._num_repairs + 1 if self._matching_steps <= self._period else 1
        self._matching_steps = 0
        if self._num_repairs > MAX_REPAIRS:
            return False
        if cause == "weights":
            return self.is_possible or is_slight(own, other)
        limit = LARGE if self.is_possible else SMALL * TOLERANCE
        return own.distance_of_inputs(other) <= limit
