"""The daemon's copy of the second moments of a script's Adam, which the rounds mix (gossip/mixing/moments.py).

A report has one part of the script's moments. The daemon adds their change since the last time to its copy, so that it loses no mixing
that has happened during the script's step. The script gets this part back together with its next model.
"""

from collections.abc import Callable
from pathlib import Path

import torch

from grapevine.channel.shared_memory import map_vector
from grapevine.gossip.core.algorithm import SecondMoment, is_finite, zeros
from grapevine.gossip.robustness.quarantine import WARNING_MULTIPLE
from grapevine.sites.channel.gossip import MOMENT_PARTS, PhaseModel, StepsReport
from grapevine.wire.compression import pieces
from grapevine.wire.slice_header import Span


class SharedMoments:
    """Passes second moments between a script and the rounds of its peer. All values are without their bias.

    Attributes:
        admits: Returns whether a gradient of this norm is usual. The moments of a faulty peer would shrink the steps of all peers.
    """

    def __init__(self, model: PhaseModel) -> None:
        self.admits: Callable[[float], bool] = lambda norm: True
        self._whole, self._index = Span.whole(model.num_elements), 0
        self._shared = map_vector(Path(model.moments_path), self._whole.part(0, MOMENT_PARTS).size)
        self._values = zeros(model.num_elements)
        self._base = zeros(model.num_elements)  # the values from which the script has continued
        self._taken: Span | None = None  # the part for which the script waits
        self._has_given = False

    def second_moments(self) -> list[SecondMoment]:
        return [SecondMoment(0, len(self._values), self._values, 1.0)]

    def part(self) -> tuple[int, int]:
        """Return the index of the part that the script has reported last, and the number of parts."""
        return self._index, MOMENT_PARTS

    def take(self, report: StepsReport, weight: float) -> None:
        """Add the change of the reported part.

        Args:
            weight: The weight of the change, at most 1. A small shard has noisy gradients, which would otherwise dominate the moments.
        """
        if not (report.gradient_norm and self.admits(report.gradient_norm) and is_finite(self._shared)):
            return
        span = self._whole.part(report.steps, MOMENT_PARTS)
        all_values, all_bases = (each[span.start : span.stop] for each in (self._values, self._base))
        # The second moments remember a fault for much longer than the first ones.
        if self._shared.sum() > WARNING_MULTIPLE**2 * all_values.sum() > 0:
            return
        self._index, self._taken = report.steps % MOMENT_PARTS, span
        for start, stop in pieces(span.size):
            own, values, base = self._shared[start:stop], all_values[start:stop], all_bases[start:stop]
            least, change = torch.minimum(own, values), own - base
            if weight < 1:
                change.addcmul_(change, base.sign(), value=weight - 1)  # the first value of an element counts fully
            # The mixing and the script can both have lowered a value. The sum of their changes could then be negative.
            torch.maximum(change.add_(values), least, out=values)
            base.copy_(own)

    def give(self) -> None:
        """Write the mixed values of the reported part, if the script waits for them."""
        if (span := self._taken) is not None:
            self._base[span.start : span.stop] = self._shared.copy_(self._values[span.start : span.stop])
            self._has_given = True

    def end_request(self) -> bool:
        """Return whether the script must load its part. Call this before each reply to a report."""
        has_given, self._has_given, self._taken = self._has_given, False, None
        return has_given
