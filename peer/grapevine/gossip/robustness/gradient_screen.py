"""Measures the gradients of scripts, and passes their sizes to the detector of outliers (gossip/robustness/quarantine.py).

All sizes are computed from what a site sends, after its clipping and noise.
"""

import math
from collections.abc import Collection, Mapping
from statistics import median_high, median_low
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from grapevine.gossip.core.descent import Descent
from grapevine.gossip.robustness import deferral
from grapevine.gossip.robustness.quarantine import SMALL_GRADIENT, WINDOW, Quarantine
from grapevine.gossip.robustness.shortening import Shortening
from grapevine.members.anomaly import Anomaly

#: Stands for an infinite size, which an all-reduce would refuse.
NOT_FINITE: Final = 2.0**100
#: Gaussian noise, as in DP-SGD, averages out over the steps. So it counts with this fraction of its norm.
NOISE_WEIGHT: Final = 0.1
#: The test for Gaussian noise samples at least this many elements. In a smaller gradient, noise does not dominate the norm.
NUM_SAMPLED: Final = 4096
#: The tolerance of that test, which is about five standard errors.
NOISE_TOLERANCE: Final = 0.04
#: A change of a running variance by this much is always normal: the default momentum times the initial value.
USUAL_CHANGE: Final = 0.1
#: A snapshot supplies the history of at most this many optimizers.
MAX_INHERITED: Final = 64


class Sizes(NamedTuple):
    """Describes a contribution. All fields are 0 if there is none.

    Attributes:
        norm: The norm of the gradient.
        weight: Its weight in the mean.
        is_noise: Whether its elements look like Gaussian noise.
        change: The square root of the largest change of a buffer. BatchNorm hides the scale of its inputs from the gradient, but not from
            its running variance.
    """

    norm: float = 0.0
    weight: float = 0.0
    is_noise: float = 0.0
    change: float = 0.0


def measure(gradient: Tensor, weight: float, buffers: Tensor | None = None) -> Sizes:
    """Return the sizes of a flat gradient and of the change of the buffers."""
    if not (weight and (norm := deferral.norm([gradient]))):
        return Sizes()
    if not norm < NOT_FINITE:
        return Sizes(NOT_FINITE)
    sample = gradient[:: max(len(gradient) // NUM_SAMPLED - 1, 0) | 1]
    first, second = (float(torch.linalg.vector_norm(sample, order)) ** 2 for order in (1, 2))
    is_noise = len(sample) >= NUM_SAMPLED and abs(math.pi / 2 * first / len(sample) - second) < NOISE_TOLERANCE * second
    change = 0.0
    if buffers is not None and len(buffers):
        change = math.sqrt(USUAL_CHANGE + min(NOT_FINITE, float(torch.linalg.vector_norm(buffers, math.inf))))
    return Sizes(norm, weight, is_noise, change)


class GradientScreen:
    """Judges the contributions to the steps of one optimizer.

    Attributes:
        round: The last round that it observed.
        late: Contributions that arrived after `observe`. They count in its next call.
        shortening: Has the losses of this peer.
    """

    def __init__(self) -> None:
        self.round = 0
        self.late: dict[int, Sizes] = {}
        self.detectors = Quarantine("gradient"), Quarantine("statistics")
        self.shortening = Shortening()
        self._latest: dict[int, Sizes] = {}
        self._usual = Sizes()

    def observe(self, round: int, sizes: Mapping[int, Sizes]) -> set[int]:
        """Update the verdicts from the contributions of all live peers, and return the peers whose gradients must be limited."""
        sizes = {j: each if each.norm > 0 else self.late.get(j, Sizes()) for j, each in sizes.items()}
        self.round, self.late = round, {}
        sent = {j: each for j, each in sizes.items() if each.norm > 0}
        nonfinite = {j for j, each in sent.items() if each.norm >= NOT_FINITE}
        self._latest = {j: each for j, each in (self._latest | sent).items() if j in sizes and j not in nonfinite}
        if known := self._latest.values():
            self._usual = Sizes(median_low(each.norm for each in known), median_high(each.weight for each in known))
        gradients, buffers = self.detectors
        limited = gradients.observe(round, {j: self._size(each) for j, each in sizes.items()})
        return nonfinite | limited | buffers.observe(round, {j: each.change for j, each in sizes.items()})

    def justified(self, peer: int, sizes: Sizes, parts: Collection[Tensor], descent: Descent) -> float:
        """Return the factor that shortens this peer's gradient to what its last loss justifies."""
        judge, size = self.detectors[0], self._size(sizes)
        if not (judge.is_questioned(size, peer) and size < math.inf):
            return 1.0
        share = self.shortening.of_gradient(descent, parts, sizes.norm, 1.0, size / judge.reference)
        return judge.shortening(size, share, peer)

    def exceeds_limit(self, sizes: Sizes) -> bool:
        gradients, buffers = self.detectors
        return self._size(sizes) >= gradients.limit or sizes.change >= buffers.limit

    def excess(self, sizes: Sizes) -> float:
        """Return the size of a large gradient as a multiple of the usual one, and 0 for any other gradient."""
        return self.detectors[0].excess(self._size(sizes))

    def is_outlier(self, sizes: Sizes) -> bool:
        """Return whether to limit a contribution that `observe` has not seen. In a dispute, all finite ones count in full."""
        is_tied = any(not each.is_quarantined for detector in self.detectors for each in detector.verdicts.values())
        return sizes.norm >= NOT_FINITE or (self.exceeds_limit(sizes) and not is_tied)

    def verdicts(self, peer: int) -> list[Anomaly]:
        return [each.verdicts[peer] for each in self.detectors if peer in each.verdicts]

    def _size(self, sizes: Sizes) -> float:
        """Return the norm without the excess that noise or a small batch explains."""
        if sizes.norm >= NOT_FINITE:
            return math.inf
        factor = math.sqrt(sizes.weight / self._usual.weight) if 0 < sizes.weight < self._usual.weight else 1.0
        factor *= NOISE_WEIGHT if sizes.is_noise else 1.0
        return sizes.norm and max(factor * sizes.norm, min(sizes.norm, self._usual.norm), SMALL_GRADIENT)


class Screens(dict[int, GradientScreen]):
    """A screen for each optimizer, because their gradients can differ by orders of magnitude. The key identifies its slots."""

    def __missing__(self, slot: int) -> GradientScreen:
        return self.setdefault(slot, GradientScreen())

    def verdict(self, peer: int) -> Anomaly | None:
        """Return the gravest verdict on a peer. An optimizer that no longer steps could never clear it, so it does not count."""
        newest = max((each.round for each in self.values()), default=0)
        found = [verdict for each in self.values() if each.round + WINDOW > newest for verdict in each.verdicts(peer)]
        return max(found, key=lambda each: each.is_quarantined, default=None)

    def is_quarantined(self, peer: int) -> bool:
        return (verdict := self.verdict(peer)) is not None and verdict.is_quarantined

    def history(self) -> list[Any]:
        """Return the usual sizes, for a snapshot. Without them, a late site would compare itself only with converged gradients."""
        return [[slot, *([*each.history] for each in screen.detectors)] for slot, screen in self.items()]

    def inherit(self, history: Any) -> None:
        """Adopt the valid entries of another peer's `history`."""
        for entry in history[:MAX_INHERITED] if isinstance(history, list) else ():
            match entry:
                case [int(slot), [float(), float()], [float(), float()]]:
                    for detector, sizes in zip(self[slot].detectors, entry[1:], strict=True):
                        if all(0 < each < NOT_FINITE for each in sizes):
                            detector.inherit(*sizes)
