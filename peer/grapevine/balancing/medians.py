"""Medians without importing `statistics`: in the user's process, a `statistics.py` of the user can shadow that module."""

from collections.abc import Iterable


def median(values: Iterable[float]) -> float:
    ordered = sorted(values)
    return (ordered[(len(ordered) - 1) // 2] + ordered[len(ordered) // 2]) / 2


def median_low[N: float](values: Iterable[N]) -> N:
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]


def median_high[N: float](values: Iterable[N]) -> N:
    ordered = sorted(values)
    return ordered[len(ordered) // 2]
