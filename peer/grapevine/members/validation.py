"""What the peer of a task publishes about validations, and the rule for the best model. tasks/validation/validator.py is the driver."""

import math
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, NamedTuple, Protocol

from grapevine.members.digest import MAX_COUNT

#: A record has at most this many of a task's metrics, whose names have at most this many bytes.
MAX_METRICS, MAX_NAME_BYTES = 64, 100
#: A history with more validations than this loses every second one.
MAX_HISTORY: Final = 2000
#: The values of `Validation.model`.
MEAN: Final = "mean"
REPLICA: Final = "replica"


def metric_name(wanted: str, names: Collection[str]) -> str | None:
    """Return the one of these names that the user means, also in another letter case, or with a prefix as in `val_loss`."""

    def short(name: str) -> str:
        name = re.sub(r"^(val|valid|validation|test|eval)[_/]", "", name.casefold())
        return "accuracy" if name == "acc" else name

    for key in (str, str.casefold, short):
        if found := [name for name in names if key(name) == key(wanted)]:
            return found[0]
    return None


class Judged(Protocol):
    """A result on the test set of `peer`, from a run that `num_sites` private sites had joined. 0 is unknown."""

    @property
    def peer(self) -> int: ...

    @property
    def num_sites(self) -> int: ...


class Validation(NamedTuple):
    """The result of evaluating a model on the test set. proto/grapevine/v1/gossip.proto explains all fields."""

    number: int
    peer: int
    model: str
    round: int
    samples: int
    seconds: float
    loss: float
    accuracy: float | None
    metrics: tuple[tuple[str, float], ...] = ()
    counts: bool = True
    num_sites: int = 0

    def has_more_sites(self, earlier: Judged) -> bool:
        """Return whether sites have joined since an earlier result. One site's test set favours the model that lacks their data."""
        return self.num_sites > earlier.num_sites > 0

    def is_comparable(self, earlier: Judged) -> bool:
        """Return whether an earlier result of a run with private data has the same test set and the same sites."""
        return self.peer == earlier.peer and not self.has_more_sites(earlier)

    def values(self) -> dict[str, float]:
        """Return the loss, the accuracy and the task's metrics by name. A metric of the task does not replace the first two."""
        common = {"loss": self.loss} | ({} if self.accuracy is None else {"accuracy": self.accuracy})
        return {**common, **dict(self.metrics), **common}

    def as_dict(self) -> dict[str, Any]:
        """Return the entry of the report."""
        fields = {name: value for name, value in self._asdict().items() if name not in ("number", "num_sites")}
        return fields | {"metrics": dict(self.metrics)}

    @classmethod
    def from_dict(cls, entry: Mapping[str, Any]) -> Validation:
        return cls(**{**entry, "number": 0, "metrics": tuple(entry["metrics"].items())})

    def shortened(self) -> Validation:
        """Return a copy with the metrics that fit into a record."""
        fitting = [each for each in self.metrics if len(each[0].encode()) <= MAX_NAME_BYTES]
        return self._replace(metrics=tuple(fitting[:MAX_METRICS]))

    def is_valid(self, num_slots: int) -> bool:
        has_counts = all(0 <= each <= MAX_COUNT for each in (self.number, self.round, self.samples, self.seconds))
        fits = len(self.shortened().metrics) == len(self.metrics)
        has_peers = self.peer < num_slots and self.num_sites <= num_slots
        return has_peers and self.model in (MEAN, REPLICA) and has_counts and fits


class History(list[Validation]):
    """The validations of a run, in bounded memory."""

    def add(self, seen: Validation) -> None:
        if len(self) >= MAX_HISTORY:
            del self[1::2]
        self.append(seen)


class Best(NamedTuple):
    """Describes the best model of a run so far. proto/grapevine/v1/gossip.proto explains all fields."""

    value: float
    peer: int
    round: int
    samples: int
    improved_value: float
    improved_round: int
    improved_samples: int
    series: int = 0
    num_sites: int = 0

    def is_same(self, other: Best | None) -> bool:
        """Return whether both describe the same model."""
        return other is not None and (self.value, self.round) == (other.value, other.round)

    def postponed(self, last: Validation, seen: Validation) -> Best:
        """Return a copy whose patience excludes the training between two validations."""
        return self._replace(
            improved_round=min(
                self.improved_round + max(seen.round - last.round, 0), max(seen.round, self.improved_round)
            ),
            improved_samples=min(self.improved_samples + max(seen.samples - last.samples, 0), MAX_COUNT),
        )

    def is_valid(self, num_slots: int) -> bool:
        counts = self.round, self.samples, self.improved_round, self.improved_samples, self.series
        has_counts = all(0 <= each <= MAX_COUNT for each in counts) and self.num_sites <= num_slots
        return self.peer < num_slots and has_counts and math.isfinite(self.value) and math.isfinite(self.improved_value)


class Monitor(NamedTuple):
    """Compares validations by one metric.

    Attributes:
        sign: 1 if lower values are better, otherwise -1.
        patience: The training stops after this many intervals between validations without an improvement; None: never.
        threshold: For `patience`, an improvement must exceed this amount.
    """

    sign: int
    patience: int | None = None
    threshold: float = 0.0

    def choose(self, *candidates: Best | None) -> Best | None:
        """Return the best candidate of the latest series, and the earliest one of equals."""

        def rank(each: Best) -> tuple[float, ...]:
            return -each.series, self.sign * each.value, each.round, each.peer, -each.improved_samples

        return min((each for each in candidates if each is not None), key=rank, default=None)

    def improved(self, best: Best | None, seen: Validation, value: float, series: int = 0) -> Best | None:
        """Return the description of the validated model if its `value` is better than `best`, otherwise None."""
        best = None if best is None or best.series < series else best
        if not math.isfinite(value) or (best is not None and self.sign * (best.value - value) <= 0):
            return None
        new = Best(value, seen.peer, seen.round, seen.samples, value, seen.round, seen.samples, series, seen.num_sites)
        if best is None or self.sign * (best.improved_value - value) > self.threshold:
            return new
        return new._replace(
            improved_value=best.improved_value,
            improved_round=best.improved_round,
            improved_samples=best.improved_samples,
        )

    def should_stop(self, best: Best | None, seen: Validation, position: Callable[[int, int], float]) -> bool:
        """Return whether the patience is over.

        Args:
            position: Converts rounds and samples to intervals. It is rounded, as a validation is a little later than its interval's end.
        """
        since = 0 if best is None else round(position(best.improved_round, best.improved_samples))
        return self.patience is not None and math.floor(position(seen.round, seen.samples)) - since >= self.patience
