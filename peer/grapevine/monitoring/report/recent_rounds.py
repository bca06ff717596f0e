"""Compute the statistics of a peer's recent rounds, which it sends to the other peers, and the loss curve of its web page."""

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from grapevine.members.digest import MAX_SHARES, Digest
from grapevine.monitoring.report.totals import Exchanges, Totals

#: A round is overdue if it lasts more than OVERDUE_ROUNDS times as long as a typical round, and longer than OVERDUE_SECONDS.
OVERDUE_ROUNDS = 4.0
OVERDUE_SECONDS = 2.0
#: The totals of which `RecentRounds` computes the increase.
_SUMS = (
    *("rounds", "chunks", "samples", "seconds_in_rounds"),
    *("seconds_computing", "seconds_waiting", "seconds_exchanging", "seconds_mixing"),
)


class RecentRounds:
    """Computes the statistics of the rounds that have ended since the previous call of `digest`, or of earlier ones if there are none."""

    def __init__(self) -> None:
        self._before: list[dict[Any, float]] = [{}, {}, {}]  # the totals in the previous digest
        self._recent = Digest()
        self._seconds = 0.0  # how long the rounds in `_recent` lasted

    def digest(self, totals: Totals, exchanges: Exchanges, seconds: float) -> Digest:
        """Return the statistics of the recent rounds, at `seconds` of training time."""
        if totals.rounds > self._before[0].get("rounds", 0):
            self._recent = self._of_new_rounds(totals, exchanges)
        return self._spread(seconds - totals.last_round_ended, totals.typical_round_seconds)

    def _of_new_rounds(self, totals: Totals, exchanges: Exchanges) -> Digest:
        waited = {
            peer: totals.waited_for.get(peer, 0.0) + exchanges.waited.get(peer, 0.0)
            for peer in totals.waited_for.keys() | exchanges.waited.keys()
        }
        now: list[dict[Any, float]] = [{name: getattr(totals, name) for name in _SUMS}, waited, dict(totals.closed_by)]
        new, waited_for, closed_by = (
            {key: value - before.get(key, 0) for key, value in known.items()}
            for known, before in zip(now, self._before, strict=True)
        )
        self._before, self._seconds = now, new["seconds_in_rounds"]
        return Digest(
            samples_per_second=new["samples"] / self._seconds if self._seconds else 0.0,
            computing=_share(new["seconds_computing"], self._seconds),
            waiting=_share(new["seconds_waiting"], self._seconds),
            exchanging=_share(new["seconds_exchanging"], self._seconds),
            mixing=_share(new["seconds_mixing"], self._seconds),
            finished_fraction=_share(new["chunks"], new["rounds"] * totals.quota),
            waited_for=_most(waited_for, self._seconds),
            closed_by=_most(closed_by, new["rounds"]),
        )

    def _spread(self, since: float, typical: float) -> Digest:
        """Scale down the recent rates and time fractions if the current round, now `since` seconds long, is overdue.

        Otherwise a stalled peer would keep reporting its previous throughput.
        """
        recent = self._recent
        if not self._before[0] or since <= max(OVERDUE_ROUNDS * typical, OVERDUE_SECONDS):
            return recent
        left = self._seconds / (self._seconds + since)
        return recent._replace(
            samples_per_second=recent.samples_per_second * left,
            computing=recent.computing * left,
            waiting=recent.waiting * left,
            exchanging=recent.exchanging * left,
            mixing=recent.mixing * left,
            waited_for={other: share * left for other, share in recent.waited_for.items()},
        )


def _share(part: float, whole: float) -> float:
    return min(part / whole, 1.0) if whole > 0 else 0.0


def _most(parts: Mapping[int, float], whole: float) -> dict[int, float]:
    """Return the greatest values of `parts` as shares of `whole`, at most MAX_SHARES of them. The keys are peers or reasons."""
    greatest = sorted(parts.items(), key=lambda item: (-item[1], item[0]))[:MAX_SHARES]
    return {peer: share for peer, part in greatest if (share := _share(part, whole)) > 0}


class Point(NamedTuple):
    """One point of the loss curve on a peer's web page: the mean, lowest and highest training loss of all peers, and that of this one."""

    seconds: float
    mean: float
    least: float
    greatest: float
    own: float


def loss_point(seconds: float, own: float, losses: Iterable[float]) -> Point | None:
    """Return the point for the losses of all peers, None if none is finite."""
    finite = [loss for loss in losses if math.isfinite(loss)]
    return Point(seconds, sum(finite) / len(finite), min(finite), max(finite), own) if finite else None


def mean_loss(losses: Iterable[tuple[float, float]]) -> float:
    """Return the mean of the finite losses, each with its weight. NaN if there are none."""
    finite = [(loss, weight) for loss, weight in losses if math.isfinite(loss)]
    total = sum(weight for _, weight in finite)
    return sum(loss * weight for loss, weight in finite) / total if total else math.nan


class LossCurve:
    """A loss curve with at most `capacity` points. It halves its resolution whenever it is full.

    Attributes:
        latest: The most recent point, which `points` may not contain.
    """

    def __init__(self, capacity: int = 512) -> None:
        self.points: list[Point] = []
        self.latest: Point | None = None
        self._capacity = capacity
        self._every = 1
        self._seen = 0

    def add(self, point: Point) -> None:
        self.latest = point
        if self._seen % self._every == 0:
            self.points.append(point)
        self._seen += 1
        if len(self.points) >= self._capacity:
            self.points = self.points[::2]
            self._every *= 2
