"""Decides whether a site asks the ring to freeze BatchNorm (batch_norm.py).

Freezing improves accuracy on strongly non-IID data. It hurts with many layers or a rising learning rate (bench/batch_norm.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, cast

import torch
from torch import Tensor, nn

#: The steps before freezing, counted from the last step that raised the peak learning rate.
WARM_UP: Final = 100
#: With a lower momentum, the running statistics have not converged after the warm-up.
MIN_MOMENTUM: Final = 0.05
MAX_LAYERS: Final = 3
#: A measurement averages at least this many steps and batches of this site, which removes the sampling noise.
MIN_STEPS, MIN_BATCHES = 50, 20
#: In standard deviations. In the benchmark, freezing helps at a shift of 0.21, but not at 0.14.
MIN_SHIFT: Final = 0.17


def is_safe_to_freeze(layers: Sequence[nn.Module]) -> bool:
    return 0 < len(layers) <= MAX_LAYERS and all(_momentum(each) >= MIN_MOMENTUM for each in layers)


def _momentum(layer: nn.Module) -> float:
    return cast(float | None, layer.momentum) or 0.0


class FeatureShift:
    """Measures how far the inputs of BatchNorm at this site are from those of all sites.

    Attributes:
        shift: The last measured distance of the means in standard deviations, for the layer where it is largest.
        should_freeze: Whether the shift is large and the warm-up is over.
    """

    def __init__(self, layers: Iterable[nn.Module]) -> None:
        self.shift, self.should_freeze = 0.0, False
        self._layers = [*layers]
        self._windows: list[_Window] = []
        self._peak_rate, self._peak_step = 0.0, 1

    def before_average(self, step: int, rate: float) -> None:
        """Record the statistics from this site's forward pass, before they are averaged.

        Args:
            step: The step number, starting at 1.
            rate: The learning rate.
        """
        if rate > self._peak_rate:
            self._peak_rate, self._peak_step = rate, step
        for each in self._windows:
            each.add_batch()
        if step % MIN_STEPS == 0 and (full := [each for each in self._windows if each.num_batches >= MIN_BATCHES]):
            self.shift = max(each.shift() for each in full)
            self.reset()
        self.should_freeze = self.shift >= MIN_SHIFT and step - self._peak_step + 1 >= WARM_UP

    def after_average(self) -> None:
        """Update the measurement. Call this once the layers hold the averaged statistics."""
        for each in self._windows:
            each.end_step()
        self._windows = self._windows or [*map(_Window, self._layers)]

    def reset(self) -> None:
        """Discard the measurement in progress."""
        self._windows = []


class _Window:
    """Compares the average local change of a running mean with its global change. Drift from training affects both, and cancels."""

    def __init__(self, layer: nn.Module) -> None:
        self._layer, self._count = layer, int(layer.get_buffer("num_batches_tracked"))
        self._first = self._common = self._read("running_mean")
        self._changes = torch.zeros_like(self._first)
        self.num_batches, self._num_steps, self._momenta = 0, 0, 0.0

    def add_batch(self) -> None:
        before, self._count = self._count, int(self._layer.get_buffer("num_batches_tracked"))
        if self._count > before and _momentum(self._layer):
            self._changes += self._read("running_mean") - self._common
            self._momenta += 1 - (1 - _momentum(self._layer)) ** (self._count - before)  # with gradient accumulation
            self.num_batches += 1

    def end_step(self) -> None:
        self._common = self._read("running_mean")
        self._num_steps += 1

    def shift(self) -> float:
        drift = (self._common - self._first) * self.num_batches / max(self._num_steps, 1)
        distance = (self._changes - drift) / self._momenta
        return float((distance.square() / (self._read("running_var") + cast(float, self._layer.eps))).mean().sqrt())

    def _read(self, name: str) -> Tensor:
        return self._layer.get_buffer(name).to("cpu", torch.float32, copy=True)
