"""Fingerprints: a few numbers that are equal, up to rounding, on all machines that run the same training."""

from __future__ import annotations

import math
from typing import Final, Literal, NamedTuple, TypeAlias

#: The relative difference that rounding may cause in float32.
TOLERANCE: Final = 1e-4

Difference: TypeAlias = Literal["", "settings", "weights", "inputs"]


class Fingerprint(NamedTuple):
    """A few numbers that show whether two machines make the same call.

    settings: the optimizer's settings in its last step.
    weights: samples of the parameters.
    inputs: sums for each input of a call, or for each gradient of its results.
    tolerance: how much `inputs` may differ; it depends on their precision.
    """

    settings: tuple[float, ...] = ()
    weights: tuple[float, ...] = ()
    inputs: tuple[tuple[float, ...], ...] = ()
    tolerance: float = TOLERANCE

    @property
    def is_finite(self) -> bool:
        return all(map(math.isfinite, self.weights))

    def difference(self, other: Fingerprint) -> Difference:
        """Return the first cause in which the two differ. Other settings lead to other weights, and these to other gradients."""
        if not _is_close(self.settings, other.settings, 1e-9):
            return "settings"
        if not _is_close(self.weights, other.weights, TOLERANCE):
            return "weights"
        pairs, tolerance = zip(self.inputs, other.inputs, strict=False), max(self.tolerance, other.tolerance)
        if len(self.inputs) != len(other.inputs) or not all(_is_close(a, b, tolerance) for a, b in pairs):
            return "inputs"
        return ""


def _is_close(a: tuple[float, ...], b: tuple[float, ...], tolerance: float) -> bool:
    if a == b:
        return True
    if len(a) != len(b):
        return False
    finite = [all(map(math.isfinite, each)) for each in (a, b)]
    return math.dist(a, b) <= tolerance * math.hypot(*a) if all(finite) else not any(finite)
