"""The limits that each peer of a task publishes, and the vote that gives a run one length. daemon/run_limits.py is the driver."""

import math
from collections.abc import Collection
from statistics import median_high, median_low
from typing import Final, NamedTuple

#: The fields of `Limits` that determine the length of a run.
LENGTHS: Final = ("max_rounds", "max_samples", "max_epochs", "max_seconds")


class Limits(NamedTuple):
    """The options that end the training of a peer. 0 means that an option is not set."""

    max_rounds: float = 0.0
    max_samples: float = 0.0
    max_seconds: float = 0.0
    target_loss: float = 0.0
    max_epochs: float = 0.0

    @property
    def has_length(self) -> bool:
        return any(getattr(self, name) for name in LENGTHS)

    @property
    def has_end(self) -> bool:
        return self.has_length or self.target_loss > 0

    def of(self, option: str) -> float:
        """Return the value of a limit, or infinity if it is not set."""
        return getattr(self, option) or math.inf

    def lowest(self, other: Limits) -> Limits:
        """Return these limits, without exceeding a length of `other`."""
        return self._replace(**{name: _stored(min(self.of(name), other.of(name))) for name in LENGTHS})

    def options(self) -> dict[str, float | None]:
        """Return all limits as values for a `Config`."""
        return self.lengths() | {"target_loss": self.target_loss or None}

    def lengths(self) -> dict[str, float | None]:
        """Return the limits in LENGTHS as values for a `Config`."""
        kinds = int, int, float, float
        return {name: kind(getattr(self, name)) or None for name, kind in zip(LENGTHS, kinds, strict=True)}


NO_LIMITS: Final = Limits()


def majority(votes: Collection[Limits]) -> Limits:
    """Return the limits at which more than half of the peers would have stopped. So in a tie, the later end wins."""
    lengths = {name: _stored(median_high(each.of(name) for each in votes)) for name in LENGTHS}
    return Limits(**lengths, target_loss=median_low(each.target_loss for each in votes))


def _stored(limit: float) -> float:
    return limit if limit < math.inf else 0.0
