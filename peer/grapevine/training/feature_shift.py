"""Measures how far the inputs of BatchNorm at a private site are from those of all sites.

A site trains with the statistics of its own batches, but the model is evaluated with the common ones. So a large shift costs much accuracy.
Freezing the statistics restores it, but hurts with many layers or a rising learning rate (bench/batch_norm.py).

`FeatureShift` decides whether a script asks its ring to freeze. Every other site has a `ShiftCheck`, which stops it early.
"""

import math
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple, cast

import torch
from torch import Tensor, nn

from grapevine.training.torch_internals import BatchNorm

#: The steps before freezing, counted from the last step that raised the peak learning rate.
WARM_UP: Final = 100
#: With a lower momentum, the running statistics have not converged after the warm-up.
MIN_MOMENTUM: Final = 0.05
MAX_LAYERS: Final = 3
#: A measurement averages at least this many steps and batches of this site, which removes the sampling noise.
MIN_STEPS, MIN_BATCHES = 50, 20
#: In standard deviations. In the benchmark, freezing helps at a shift of 0.21, but not at 0.14.
MIN_SHIFT: Final = 0.17
#: A `ShiftCheck` ends after this many measurements, so it never stops a run late.
NUM_MEASUREMENTS: Final = 4
#: The common mean follows the weights as a site's own mean does, but up to this many times as fast.
MAX_DRIFT: Final = 2.0
SHIFTED: Final = (
    "the inputs of BatchNorm at this site are {:.2f} standard deviations from those of all sites, so the model would lose much "
    "accuracy; use GroupNorm or LayerNorm, or keep pretrained BatchNorm layers in evaluation mode. To train on anyway, set "
    "--no-check-batch-norm (check_batch_norm=False) at all sites"
)


def is_safe_to_freeze(layers: Sequence[nn.Module]) -> bool:
    return 0 < len(layers) <= MAX_LAYERS and all(_momentum(each) >= MIN_MOMENTUM for each in layers)


def is_measurable(layer: nn.Module) -> bool:
    """Return whether a layer is a BatchNorm whose running mean follows its batches."""
    return isinstance(layer, BatchNorm) and bool(layer.track_running_stats and layer.momentum != 0)


def _share(layer: nn.Module, num_batches: float, count: float = 0) -> float:
    """Return the weight of this many consecutive batches in a running mean. A cumulative one needs the `count` of all its batches."""
    if layer.momentum is None:
        return num_batches / max(count, num_batches, 1)
    return float(1 - (1 - _momentum(layer)) ** num_batches)


def _read(layer: nn.Module, name: str) -> Tensor:
    return layer.get_buffer(name).to("cpu", torch.float32, copy=True)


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
            self._momenta += _share(self._layer, self._count - before)  # with gradient accumulation
            self.num_batches += 1

    def end_step(self) -> None:
        self._common = self._read("running_mean")
        self._num_steps += 1

    def shift(self) -> float:
        drift = (self._common - self._first) * self.num_batches / max(self._num_steps, 1)
        distance = (self._changes - drift) / self._momenta
        return float((distance.square() / (self._read("running_var") + cast(float, self._layer.eps))).mean().sqrt())

    def _read(self, name: str) -> Tensor:
        return _read(self._layer, name)


class LayerRound(NamedTuple):
    """What a round has done to the statistics [c] of one layer, on the host.

    Attributes:
        change: The change of the running mean by this site's batches.
        mean: The running mean after it was mixed with those of other sites.
        variance: The running variance at that time.
        num_tracked: The layer's `num_batches_tracked` after this site's batches.
    """

    change: Tensor
    num_batches: float
    mean: Tensor
    variance: Tensor
    num_tracked: float


class ShiftCheck:
    """Finds a large shift in the first rounds that a site shares with others.

    A wrong stop costs more than a wrong freeze. So the check subtracts what noise and lag can explain, and needs two large measurements in
    a row.

    Args:
        num_samples: The size of the site's dataset. The mean of a small one differs by chance.

    Attributes:
        is_open: Whether it needs further rounds.
    """

    def __init__(self, layers: Sequence[nn.Module], num_samples: float = math.inf) -> None:
        self.is_open, self._layers, self._num_samples = bool(layers), layers, num_samples
        self._rounds: list[Sequence[LayerRound]] = []
        self._shifts: list[float] = []

    def confirm(self) -> str:
        """Return the error message if this site has a shift too, after another one has stopped. Otherwise return ""."""
        shift = max(self._shifts, default=0.0)
        return SHIFTED.format(shift) if shift >= MIN_SHIFT / 2 else ""

    def add(self, layers: Sequence[LayerRound]) -> str:
        """Record a round. Return the error message if the site must stop, and otherwise ""."""
        rounds = self._rounds
        rounds.append(layers)
        if len(rounds) < MIN_BATCHES or sum(max(1, *(one.num_batches for one in each)) for each in rounds) < MIN_STEPS:
            return ""
        self._shifts.append(max(map(self._shift, self._layers, zip(*rounds, strict=True), strict=False)))
        is_shifted = len(self._shifts) > 1 and min(self._shifts[-2:]) >= MIN_SHIFT
        self._rounds, self.is_open = [], not is_shifted and len(self._shifts) < NUM_MEASUREMENTS
        return SHIFTED.format(self._shifts[-1]) if is_shifted else ""

    def _shift(self, layer: nn.Module, rounds: Sequence[LayerRound]) -> float:
        first, *rest = rounds
        if not (shares := sum(_share(layer, each.num_batches, each.num_tracked) for each in rest)):
            return 0.0
        deviation = (rest[-1].variance.abs() + cast(float, layer.eps)).sqrt()
        changes = torch.stack([each.change for each in rest]) / deviation  # [rounds, c]
        total, drift = changes.sum(0), (rest[-1].mean - first.mean) / deviation
        total -= drift * (total @ drift / (drift @ drift)).nan_to_num().clamp(0, MAX_DRIFT)
        noise = changes.var(0).sum() * len(rest)
        squared = float(total @ total - noise) / len(total) / shares**2 - 1 / self._num_samples
        return math.sqrt(squared) if squared > 0 else 0.0


class LayerCheck:
    """A `ShiftCheck` for a training loop whose layers hold first their own statistics, and then the mixed ones."""

    def __init__(self, layers: Iterable[nn.Module]) -> None:
        self._layers = [*filter(is_measurable, layers)]
        self._check = ShiftCheck(self._layers)
        self._own: list[Tensor] = []
        self._common: list[Tensor] = []
        self._counts: list[int] = []
        self._own_counts: list[int] = []

    def confirm(self) -> str:
        """See `ShiftCheck.confirm`."""
        return self._check.confirm()

    def before_average(self) -> None:
        is_needed = self._check.is_open and any(each.training for each in self._layers)
        self._own = [_read(each, "running_mean") for each in self._layers] if is_needed else []
        self._own_counts = [int(each.get_buffer("num_batches_tracked")) for each in self._layers] if is_needed else []

    def after_average(self) -> str:
        """Return the result of `ShiftCheck.add`. A round continues until the statistics of another site have arrived."""
        own, self._own = self._own, []
        means = [_read(each, "running_mean") for each in self._layers] if own else []
        if all(map(partial(torch.allclose, atol=1e-6), own, means, strict=False)):
            return ""
        common, self._common = self._common, means
        before, self._counts = self._counts, [int(each.get_buffer("num_batches_tracked")) for each in self._layers]
        if not common:
            return ""
        return self._check.add(
            [
                LayerRound(
                    own[i] - common[i],
                    max(self._counts[i] - before[i], 0),
                    means[i],
                    _read(layer, "running_var"),
                    self._own_counts[i],
                )
                for i, layer in enumerate(self._layers)
            ]
        )
