"""Aligns the training loops of federated sites whose datasets differ in size.

The cluster runs as many steps as its largest site. A smaller site with stride k contributes a batch to every k-th step.
"""

from collections.abc import Collection
from typing import NamedTuple


class Lengths(NamedTuple):
    """The length of a training loop. 0 means unknown.

    Attributes:
        planned: The total number of steps.
        epoch: The number of batches in its DataLoader.
        counts_epochs: Whether a `for` statement reads this loader. With `next`, a script usually counts steps instead.
    """

    planned: int = 0
    epoch: int = 0
    counts_epochs: bool = False

    @property
    def steps(self) -> int:
        """The best available estimate of the number of steps."""
        return self.planned or self.epoch * self.counts_epochs

    def stride(self, longest: Lengths) -> float:
        """Return the number of cluster steps per step of this site."""
        own = self.planned if longest.planned else self.epoch
        return max(longest.steps / own, 1.0) if own else 1.0

    def size(self, longest: Lengths) -> float:
        """Return this site's number of batches, relative to the largest site."""
        return self.epoch / longest.epoch if self.epoch and longest.epoch else 1 / self.stride(longest)


def longest_of(sites: Collection[Lengths]) -> Lengths:
    """Return the maximum of each field over all sites. A field is 0 if any site does not know it."""
    return Lengths._make(max(values) if all(values) else min(values) for values in zip(*sites, strict=True))


class SitePlan(NamedTuple):
    """How often, and with what weight, one site contributes to a training loop.

    Attributes:
        longest: The lengths of the largest site.
        stride: This site contributes a batch to one in this many steps.
        size: Its batches, as a fraction of those of the largest site.
        max_stride: The stride of the smallest site.
        former_steps: The steps inherited from a checkpoint in format 2, which counted the steps of the smallest site.
    """

    longest: Lengths = Lengths()
    stride: float = 1.0
    size: float = 1.0
    max_stride: float = 1.0
    former_steps: int = 0
