"""Checks the validation metrics that a loop reports."""

from collections.abc import Mapping
from contextlib import suppress
from numbers import Real
from typing import Any, Final

import numpy
from torch import Tensor

from grapevine.members.validation import MAX_METRICS, MAX_NAME_BYTES

TOO_LATE: Final = (
    "log_metrics() after the end of grapevine.Gossip has no effect, because this site has left the run; call it before the end "
    "of the `with` block, inside gossip.mean()"
)


def checked_metrics(metrics: Mapping[str, object]) -> dict[str, float]:
    """Return the metrics as floats. Raises TypeError and ValueError."""
    if len(metrics) > MAX_METRICS:
        raise ValueError(f"at most {MAX_METRICS} metrics can be reported, not {len(metrics)}")
    return {_checked_name(name): _checked_value(name, value) for name, value in metrics.items()}


def usable_metrics(metrics: Mapping[str, object]) -> dict[str, float]:
    """Return those of a framework's metrics that `checked_metrics` accepts."""
    found: dict[str, float] = {}
    for name, value in metrics.items():
        with suppress(TypeError, ValueError):
            found |= checked_metrics({name: value} if len(found) < MAX_METRICS else {})
    return found


def _checked_name(name: object) -> str:
    if not isinstance(name, str):
        raise TypeError(f"the name of a metric must be a string, not {type(name).__name__}")
    if not (name.isprintable() and 0 < len(name.encode()) <= MAX_NAME_BYTES):
        raise ValueError(f"the name of a metric must be printable text of 1 to {MAX_NAME_BYTES} bytes, not {name!r}")
    return name


def _checked_value(name: str, value: Any) -> float:
    if isinstance(value, Tensor | numpy.ndarray | numpy.generic):
        if any(size != 1 for size in value.shape):
            raise ValueError(f"the metric {name!r} must be one number, but has the shape {[*value.shape]}")
        value = value.item()
    if not isinstance(value, Real):
        raise TypeError(f"the metric {name!r} must be a real number, not {type(value).__name__}")
    return float(value)
