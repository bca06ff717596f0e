"""Accumulates the measurements of a peer's rounds and exchanges for its statistics and metrics. Training does not depend on them."""

import math
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_low, mode

from grapevine.balancing.gossip_advice import SlowEdge
from grapevine.gossip.core.algorithm import Bottleneck
from grapevine.gossip.core.link_model import VERDICT_EXCHANGES, LinkModel
from grapevine.gossip.core.round import RoundReport

#: For this many rounds, a peer stores when each activity began. `grapevine compare` draws these times.
TIMELINE_ROUNDS = 300
#: The training loss is the mean of this many rounds.
LOSS_ROUNDS = 32
#: The loss on the web page covers at most one in this many rounds of the run, so that it does not visibly lag.
RECENT_PART = 16
#: The usual staleness of an edge is the median of this many exchanges.
RECENT_EXCHANGES = 5


@dataclass(slots=True)
class Exchanges:
    """Cumulative exchange times of a peer, by neighbour.

    Attributes:
        seconds: Total duration of the successful exchanges.
        number: Number of successful exchanges.
        waited: Seconds spent waiting for data after a round closed, attributed to the neighbour whose exchange ended last.
    """

    seconds: dict[int, float] = field(default_factory=dict)
    number: Counter[int] = field(default_factory=Counter)
    waited: dict[int, float] = field(default_factory=dict)

    def add(self, peer: int, seconds: float) -> None:
        """Record a successful exchange with `peer` that took `seconds`."""
        self.seconds[peer] = self.seconds.get(peer, 0.0) + seconds
        self.number[peer] += 1


@dataclass(slots=True)
class Totals:
    """A peer's cumulative statistics since its process started.

    Attributes:
        quota: Chunks in a full round.
        first_round: Index of this process's first round, which is not 0 after a restart.
        rounds: Rounds that this process finished.
        last_round_ended: End of the last round, in seconds of training.
        weight: Influence of this peer's data on the model, in full batches.
        neighbor_distance: Distance between its model and its neighbours' at the last exchange, or None before the first.
        rounds_alone: Consecutive rounds in which all exchanges were dropped. Rounds without exchanges, and neighbours that left the run,
            are ignored. So are unreachable neighbours, while a slow exchange with another one continues.
        bottleneck: The edge with the smallest slices in the last round, if any.
        rate_factor: The factor of `--scale-lr` in the last round.
        rate_factor_sum: Its sum over all rounds.
        closed_by: For each peer, the number of rounds that it closed first.
        waited_for: For each peer, the seconds spent waiting for it to finish its batches.
        seconds_computing: Time spent computing gradients.
        seconds_waiting: Time spent waiting for rounds to close.
        seconds_exchanging: Time spent on communication.
        seconds_mixing: Time spent mixing models.
        seconds_other: All remaining time up to the end of the last round.
        seconds_in_rounds: Total time without the pauses between rounds.
    """

    quota: int
    first_round: int = 0
    rounds: int = 0
    last_round_ended: float = 0.0
    chunks: int = 0
    samples: int = 0
    weight: float = 0.0
    rounds_dropped: int = 0
    max_staleness: int = 0
    neighbor_distance: float | None = None
    rounds_alone: int = 0
    bottleneck: Bottleneck | None = None
    rate_factor: float = 1.0
    rate_factor_sum: float = 0.0
    rounds_by_reason: Counter[str] = field(default_factory=Counter)
    edges_lost: Counter[str] = field(default_factory=Counter)
    lost_by_neighbor: Counter[int] = field(default_factory=Counter)
    staleness: Counter[int] = field(default_factory=Counter)
    closed_by: Counter[int] = field(default_factory=Counter)
    waited_for: dict[int, float] = field(default_factory=dict)
    seconds_computing: float = 0.0
    seconds_waiting: float = 0.0
    seconds_exchanging: float = 0.0
    seconds_mixing: float = 0.0
    seconds_other: float = 0.0
    seconds_in_rounds: float = 0.0
    timeline: list[tuple[float, float, float, float]] = field(default_factory=list)
    round_seconds: deque[float] = field(default_factory=lambda: deque(maxlen=32))
    _losses: deque[tuple[int, float, int]] = field(default_factory=lambda: deque(maxlen=LOSS_ROUNDS))
    _rounds_cut_off: int = 0
    _bottlenecks: deque[Bottleneck] = field(default_factory=lambda: deque(maxlen=LOSS_ROUNDS))
    #: The staleness of the recent exchanges, for each neighbour with a late one among them.
    _late: dict[int, deque[int]] = field(default_factory=dict)
    _links: Mapping[int, LinkModel] = field(default_factory=dict)
    #: The recent values of `LinkModel.limit` of each neighbour.
    _limits: dict[int, deque[str]] = field(default_factory=dict)
    #: (number of rounds, the value of `typical_round_seconds` for them).
    _typical: tuple[int, float] = field(default=(0, 0.0), compare=False)

    def add(self, report: RoundReport) -> None:
        self.rounds += 1
        self.chunks += report.num_chunks
        self.samples += report.num_samples
        self.weight += report.weight
        self._add_bottleneck(report.bottleneck)
        self.rate_factor = report.rate_factor
        self.rate_factor_sum += report.rate_factor
        self.rounds_dropped += report.dropped > 0
        if any(report.staleness):
            self.max_staleness = max(self.max_staleness, *report.staleness)
            self.staleness.update(report.staleness)
        elif report.staleness:
            self.staleness[0] += len(report.staleness)
        if report.neighbor_distance is not None:
            self.neighbor_distance = report.neighbor_distance
        self.rounds_by_reason[report.close_reason] += 1
        self.closed_by[report.closed_by] += 1
        ignored = ("left", "suspect", "absent", "link_down") if report.is_carrying else ("left",)
        if report.num_received:
            self.rounds_alone = 0
        elif any(reason not in ignored for reason in report.lost.values()):
            self.rounds_alone += 1
        if report.lost:
            self.edges_lost.update(report.lost.values())
            self.lost_by_neighbor.update(report.lost.keys())
        # A peer that returns has skipped rounds, so the length of the queue is not enough.
        while self._losses and self._losses[0][0] <= report.round - LOSS_ROUNDS:
            self._losses.popleft()
        self._losses.append((report.round, report.loss_sum, report.num_samples))
        self._links = report.links
        self._add_times(report)
        self._add_staleness(report)

    def _add_bottleneck(self, latest: Bottleneck | None) -> None:
        """Keep the edge's median of the recent rounds, because one delay of the host makes the CPU look like the limit."""
        if latest is not None:
            self._bottlenecks.append(latest)
            recent = sorted(each for each in self._bottlenecks if each.neighbor == latest.neighbor)
            latest = recent[len(recent) // 2]
        self.bottleneck = latest

    def _add_staleness(self, report: RoundReport) -> None:
        for neighbor, staleness in report.mixed.items():
            if neighbor in report.links:
                self._limits.setdefault(neighbor, deque(maxlen=VERDICT_EXCHANGES)).append(report.links[neighbor].limit)
            if staleness or neighbor in self._late:
                # It begins with one exchange on time, because a single late one may be due to a pause.
                recent = self._late.setdefault(neighbor, deque([0], RECENT_EXCHANGES))
                recent.append(staleness)
                if not any(recent):
                    del self._late[neighbor]
        for neighbor in report.lost:
            self._late.pop(neighbor, None)

    def transfer_seconds(self, num_bytes: int) -> float:
        """Return how long the slowest link needs for these bytes. It is infinite during the first exchanges, and 0 without links."""
        seconds = (num_bytes / link.bandwidth.per_second for link in self._links.values() if link.best_bandwidth)
        return max(seconds, default=math.inf if self._links else 0.0)

    def slow_edge(self, peer: int) -> SlowEdge | None:
        """Return the edge of this peer that needs the most rounds for a model, or None if all get whole models on time."""
        edges = {j: SlowEdge(peer, j, 1.0 + median_low(recent), "late") for j, recent in self._late.items()}
        if (sliced := self.bottleneck) is not None:
            rounds = sliced.rounds or sliced.exchanges * max(median_low(self._late.get(sliced.neighbor, [0])), 1)
            edges[sliced.neighbor] = SlowEdge(peer, sliced.neighbor, rounds, sliced.cause, sliced.momentum)
        edge = max((each for each in edges.values() if each.rounds > 1), key=lambda each: each.rounds, default=None)
        if edge is None or edge.cause not in ("link", "late"):
            return edge
        limit = mode(self._limits.get(edge.neighbor, ["bandwidth"]))
        return edge if limit == "bandwidth" else edge._replace(cause=limit)

    def count_alone(self, is_alone: bool) -> None:
        """Record whether a peer that shards batches ran the last round alone, because it lost all other peers."""
        self.rounds_alone = self._rounds_cut_off = self._rounds_cut_off + 1 if is_alone else 0

    def _add_times(self, report: RoundReport) -> None:
        began, total, computing, accumulating, exchanging, mixing = report.timing
        waiting, ended = max(accumulating - computing, 0.0), began + total  # rounding can make a difference negative
        self.seconds_in_rounds += total
        self.seconds_computing += computing
        self.seconds_waiting += waiting
        self.seconds_exchanging += exchanging
        self.seconds_mixing += mixing
        self.seconds_other += max(ended - self.last_round_ended - accumulating - exchanging - mixing, 0.0)
        self.last_round_ended = ended
        for peer in report.waited_for:
            self.waited_for[peer] = self.waited_for.get(peer, 0.0) + waiting / len(report.waited_for)
        self.round_seconds.append(total)
        if len(self.timeline) < TIMELINE_ROUNDS:
            self.timeline.append((began, began + computing, began + accumulating, ended))

    @property
    def round(self) -> int:
        """The current round of this peer, counted from 0."""
        return self.first_round + self.rounds

    @property
    def train_loss(self) -> float:
        """The mean training loss of this peer over its last 32 rounds. NaN before the first round has ended."""
        return _mean_loss(list(self._losses))

    @property
    def recent_loss(self) -> float:
        """Like `train_loss`, but over fewer rounds in a young run, whose loss falls too fast for a mean of 32."""
        with_samples = [each for each in self._losses if each[2]]
        return _mean_loss(with_samples[-max(self.round // RECENT_PART, 1) :])

    @property
    def finished_fraction(self) -> float:
        """The number of chunks whose gradients were used, divided by the number of chunks in full rounds."""
        return self.chunks / (self.rounds * self.quota) if self.rounds else 0.0

    @property
    def typical_round_seconds(self) -> float:
        """The median length of the last 32 rounds in seconds. 0 before the first round has ended."""
        if self._typical[0] != self.rounds:
            recent = sorted(self.round_seconds)
            self._typical = self.rounds, recent[len(recent) // 2]
        return self._typical[1]


def _mean_loss(rounds: Sequence[tuple[int, float, int]]) -> float:
    """Return the loss per sample of rounds, each given as its number, the sum of its losses, and its samples."""
    samples = sum(n for _, _, n in rounds)
    return sum(loss for _, loss, _ in rounds) / samples if samples else float("nan")
