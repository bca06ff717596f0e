"""The progress that a gossip script's peer publishes, so that all peers can size their shards and finish with the same model."""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from grapevine.members.digest import MAX_COUNT
from grapevine.members.site_lengths import Lengths

MAX_RATES: Final = 4
MAX_SCHEDULERS: Final = 8
#: The `total` of a loop that has no end of its own.
ENDLESS: Final = MAX_COUNT
#: The maximum number of rounds by which a site may be ahead of another live site (sites/protocol/lockstep.py).
LEAD: Final = 2
#: The length of `LoopProgress.classes`.
SKETCH_WORDS: Final = 8


class Reason(IntEnum):
    """Why a script has left its training loop.

    Attributes:
        NONE: It has not, or it has begun another loop.
        OWN: The loop has ended by itself, and its steps, total and stall tell what that means for the others.
        ALONE: It leaves the run, for instance after a signal.
        FOR_ALL: It ends the run.
        PASSED: The loop trains on after the mean of others that have left theirs. It counts as the next loop from then on.
    """

    NONE = 0
    OWN = 1
    ALONE = 2
    FOR_ALL = 3
    PASSED = 4


class Claim(IntEnum):
    """What the `total` of a site means for the others (sites/protocol/totals.py)."""

    NONE = 0
    PROPOSED = 1
    SETTLED = 2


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
    total: int = 0
    claim: int = 0
    reason: int = 0
    is_open: bool = False
    stall: int = 0
    scheduled: tuple[int, ...] = ()
    classes: tuple[int, ...] = ()

    @property
    def lengths(self) -> Lengths:
        return Lengths(self.planned, self.epoch, self.counts_epochs)

    def has_left_before(self, number: int) -> bool:
        """Return whether the script has left the run before this training loop, which the others continue without it."""
        is_leaving = self.reason in (Reason.OWN, Reason.ALONE) and (self.is_open or self.mean < self.num_left)
        return is_leaving and self.num_left < number

    @property
    def is_valid(self) -> bool:
        numbers = (*self.rates, *self.base_rates, *(each for each in self if not isinstance(each, tuple)))
        fits = max(len(self.rates), len(self.base_rates)) <= MAX_RATES and len(self.scheduled) <= MAX_SCHEDULERS
        fits &= len(self.classes) in (0, SKETCH_WORDS)
        return fits and all(0 <= number <= MAX_COUNT for number in (*numbers, *self.scheduled))


#: The progress of a peer that runs no gossip script.
NO_LOOP: Final = LoopProgress()


def packed_positions(positions: Mapping[int, int]) -> tuple[int, ...]:
    """Return the value of `LoopProgress.scheduled` for the positions of schedulers, by their keys of 16 bits."""
    return tuple(key << 32 | min(max(position, 0), (1 << 32) - 1) for key, position in positions.items())[
        :MAX_SCHEDULERS
    ]


def positions_in(scheduled: Iterable[int]) -> dict[int, int]:
    """Undo `packed_positions`. Of several positions with the same key, the highest counts."""
    return dict(divmod(each, 1 << 32) for each in sorted(scheduled))


def batch_sizes(loops: Mapping[int, LoopProgress]) -> dict[int, int]:
    """Return the samples in a step of each site. If one of them does not know these, the ranks of all sites count instead.

    Without a site of `grapevine.Gossip`, the result has the unchanged scripts that compute whole batches.
    """
    sites = {j: each for j, each in loops.items() if each.ranks}
    sites = sites or {j: each for j, each in loops.items() if each.batch_size}
    are_known = all(each.batch_size for each in sites.values())
    return {j: each.batch_size if are_known else each.ranks for j, each in sites.items()}
