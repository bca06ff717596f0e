"""The progress that a gossip script's peer publishes, so that all peers can size their shards and finish with the same model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from grapevine.members.digest import MAX_COUNT
from grapevine.members.site_lengths import Lengths

MAX_RATES: Final = 4


class LoopProgress(NamedTuple):
    """The progress of a script's training loop.

    proto/grapevine/v1/gossip.proto explains all fields.
    """

    round: int = 0
    steps: int = 0
    speed: float = 0.0
    is_skipping: bool = False
    num_ended: int = 0
    mean: int = 0
    checksum: int = 0
    began: int = 0
    rounds: int = 0
    measured: int = 0
    planned: int = 0
    epoch: int = 0
    counts_epochs: bool = False
    stride: float = 0.0
    size: float = 0.0
    max_stride: float = 0.0
    rates: tuple[float, ...] = ()
    base_rates: tuple[float, ...] = ()
    num_left: int = 0
    frozen: int = 0
    private: int = 0
    has_finished: bool = False
    goes_on: bool = False
    trained: int = 0
    untrained: int = 0
    keeps_training: bool = False
    wants_mean: int = 0
    learning_rate: float = 0.0
    ranks: int = 0
    batch_size: int = 0
    first_sample: int = 0
    resumed_at: int = 0
    step_seconds: float = 0.0

    @property
    def lengths(self) -> Lengths:
        return Lengths(self.planned, self.epoch, self.counts_epochs)

    @property
    def is_valid(self) -> bool:
        numbers = (*self.rates, *self.base_rates, *(each for each in self if not isinstance(each, tuple)))
        return max(len(self.rates), len(self.base_rates)) <= MAX_RATES and all(
            0 <= number <= MAX_COUNT for number in numbers
        )


#: The progress of a peer that runs no gossip script.
NO_LOOP: Final = LoopProgress()


def batch_sizes(loops: Mapping[int, LoopProgress]) -> dict[int, int]:
    """Return the samples in a step of each site. If one of them does not know these, the ranks of all sites count instead."""
    sites = {j: each for j, each in loops.items() if each.ranks}
    are_known = all(each.batch_size for each in sites.values())
    return {j: each.batch_size if are_known else each.ranks for j, each in sites.items()}
