"""Fingerprints: a few numbers that are equal, up to rounding, on all peers that run the same training."""

import math
from typing import Final, Literal, NamedTuple

#: The relative difference that rounding may cause in float32.
TOLERANCE: Final = 1e-4

Difference = Literal["", "settings", "labels", "weights", "inputs"]


class Fingerprint(NamedTuple):
    """A cheap summary that shows whether two peers run the same forward pass.

    Attributes:
        settings: The optimizer's hyperparameters in its last step.
        weights: A sample of the parameter values.
        inputs: Checksums of each input of the forward pass, or of each gradient of its outputs.
        tolerance: The allowed relative difference of `inputs`, which depends on their precision.
        labels: An exact checksum of the labels so far, or 0 if they are unknown.
    """

    settings: tuple[float, ...] = ()
    weights: tuple[float, ...] = ()
    inputs: tuple[tuple[float, ...], ...] = ()
    tolerance: float = TOLERANCE
    labels: int = 0

    @property
    def is_finite(self) -> bool:
        return all(map(math.isfinite, self.weights))

    def difference(self, other: Fingerprint) -> Difference:
        """Return the first field that differs, or "".

        Fields are compared in causal order: different settings or labels lead to different weights, and those to different gradients.
        """
        if self == other:
            return ""
        if distance(self.settings, other.settings) > 1e-9:
            return "settings"
        if self.labels and other.labels and self.labels != other.labels:
            return "labels"
        if distance(self.weights, other.weights) > TOLERANCE:
            return "weights"
        return "inputs" if self.distance_of_inputs(other) > max(self.tolerance, other.tolerance, 0.0) else ""

    def distance_of_inputs(self, other: Fingerprint) -> float:
        """Return the largest relative difference between corresponding inputs."""
        if len(self.inputs) != len(other.inputs):
            return math.inf
        return max(map(distance, self.inputs, other.inputs, strict=True), default=0.0)


def distance(a: tuple[float, ...], b: tuple[float, ...]) -> float:
    """Return the relative difference of two vectors. Two that are not finite count as equal."""
    if a == b:
        return 0.0
    if len(a) != len(b):
        return math.inf
    finite = [all(map(math.isfinite, each)) for each in (a, b)]
    if not all(finite):
        return math.inf if any(finite) else 0.0
    return math.dist(a, b) / max(math.hypot(*a), math.hypot(*b))
