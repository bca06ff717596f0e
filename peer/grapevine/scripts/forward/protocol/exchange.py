"""Collects the shards of one log entry on the leader, and reassigns those that are late, lost or wrong to other peers."""

from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Final

import numpy as np

from grapevine.scripts.forward.protocol.fingerprints import distance
from grapevine.scripts.forward.protocol.messages import (
    SMALL_BYTES,
    ComputeShards,
    LogEntry,
    PeerStatus,
    ShardReport,
    ShardSizes,
    join,
    split,
)

#: The timeout for the first shard is IDLE_FACTOR times the usual duration, plus IDLE_SECONDS.
IDLE_FACTOR: Final = 3.0
IDLE_SECONDS: Final = 1.0
#: After the first shard arrives, a straggler gets GRACE times a shard's duration, since recomputing its shard would take about as long. It
#: always gets at least MIN_GRACE_SECONDS.
GRACE: Final = 1.5
MIN_GRACE_SECONDS: Final = 0.15

_operation_of: Final = attrgetter("name", "size", "is_streamed", "num_exact", "is_bfloat16")


class ShardCollector:
    """Collects the shards of one forward pass or all-reduce, and merges them into a log entry.

    Args:
        usual: The recent duration of the slowest shard of similar entries, in seconds.
        now: The current time.

    Attributes:
        received: The latest report of each peer.
        late: The peers that missed their deadline.
        faulty: The peers whose shard had NaN or infinite values, although it was finite when another peer recomputed it.
        opened_at: When the first report arrived.
        was_delayed: Whether a deadline was missed or a shard was reassigned.
    """

    def __init__(self, usual: float, now: float) -> None:
        self.received: dict[int, ShardReport] = {}
        self.late: set[int] = set()
        self.faulty: set[int] = set()
        self.opened_at = now
        self.was_delayed = False
        self._usual_seconds = usual
        self._first_at: float | None = None  # when the first computed shard arrived
        self._reference: ShardReport | None = None  # a report that represents the majority
        self._assigned: dict[int, int] = {}  # the peer that must compute each shard
        self._due_at: dict[int, float] = {}  # the deadlines of pending `ComputeShards` requests
        self._suspect: int | None = None  # the only peer with a non-finite shard
        self._extra_seconds: dict[int, float] = {}

    @property
    def seconds(self) -> float:
        """The compute time of the slowest shard."""
        return max((each.seconds for each in self.received.values()), default=0.0)

    @property
    def is_streamed(self) -> bool:
        return any(each.is_streamed for each in self.received.values())

    @property
    def has_divergence(self) -> bool:
        """Whether a peer's weights or training inputs differ from the majority's. Evaluation inputs are ignored."""
        reference = self._reference
        assert reference is not None
        is_training = reference.size or reference.position[1:2] == (0,)
        fingerprints = (each.fingerprint for each in self.received.values() if each.name == reference.name)
        causes = set(map(reference.fingerprint.difference, fingerprints))
        return "weights" in causes or bool(is_training and "inputs" in causes)

    def add(self, peer: int, shards: ShardReport, now: float) -> None:
        """Record a peer's report."""
        self.received[peer] = shards
        self._due_at.pop(peer, None)
        if shards.shards and self._first_at is None:
            self._first_at = now

    def deadline(self, peer: int, extra: float) -> float:
        """Return the time at which a peer counts as late.

        `extra` extends the deadline, in seconds. The largest value so far applies, so the extension does not shrink while the peer catches
        up.
        """
        extra = self._extra_seconds[peer] = max(extra, self._extra_seconds.get(peer, 0.0))
        if peer in self._due_at:
            return self._due_at[peer]
        if self._first_at is None:
            return self.opened_at + IDLE_FACTOR * self._usual_seconds + IDLE_SECONDS + extra
        return self._first_at + max(GRACE * self.seconds, MIN_GRACE_SECONDS) + extra

    def awaited(self) -> set[int]:
        """Return the peers whose shards are missing."""
        if self._reference is not None:
            return set(self._due_at)
        return {owner for each in self.received.values() for owner in each.shard_sizes} - self.received.keys()

    def give_up(self, peer: int) -> None:
        """Mark a peer as late, and stop waiting for it."""
        self.late.add(peer)
        if self._due_at.pop(peer, None) is not None:
            del self.received[peer]

    def assign(self, statuses: Mapping[int, PeerStatus], now: float) -> Iterator[tuple[int, ComputeShards]]:
        """Assign the missing shards to peers that agree with the majority, and yield (peer, request) pairs.

        Call this only when `awaited` is empty.
        """
        reference = self._reference = self._reference or self._majority(statuses)
        eligible = [peer for peer, each in self.received.items() if _agree(each, reference)]
        self._find_suspect(eligible)
        eligible = [peer for peer in eligible if peer != self._suspect] or eligible
        if not eligible:  # all of the majority are lost
            self._reference = None
            if self.received:
                yield from self.assign(statuses, now)
            return
        shard_sizes = reference.shard_sizes
        self._assigned = {
            shard: peer
            for peer in sorted(eligible, key=lambda peer: len(self.received[peer].shards))
            if self.received[peer].shard_sizes == shard_sizes
            for shard in self.received[peer].shards
        }
        if reference.size:  # a peer sends the sum of its shards, which can only be used entirely
            self._drop_overlapping()
        for shard in sorted(shard_sizes.keys() - self._assigned.keys(), key=shard_sizes.__getitem__, reverse=True):
            self._assigned[shard] = min(eligible, key=lambda peer: self._rank(peer, shard, shard_sizes))
        for peer in eligible:
            shards = self._shards_of(peer)
            report = self.received[peer]
            has_all = report.shard_sizes == shard_sizes and set(shards) <= set(report.shards)
            has_surplus = bool(reference.size) and len(shards) != len(report.shards)
            is_done = has_all and not has_surplus
            if shards and not is_done:
                ratio = sum(shard_sizes[shard] for shard in shards) / max(shard_sizes.get(peer, 0), 1)
                self._due_at[peer] = (
                    now + IDLE_SECONDS + 2 * IDLE_FACTOR * ratio * max(self.seconds, self._usual_seconds)
                )
                yield peer, ComputeShards(reference.position, shard_sizes, shards)

    def _shards_of(self, peer: int) -> tuple[int, ...]:
        return tuple(shard for shard, assigned in self._assigned.items() if assigned == peer)

    def _drop_overlapping(self) -> None:
        """Unassign the shards of each peer whose vector also includes a shard that is assigned to another peer."""
        for peer in set(self._assigned.values()):
            if set(shards := self._shards_of(peer)) != set(self.received[peer].shards):
                for shard in shards:
                    del self._assigned[shard]

    def _rank(self, peer: int, shard: int, shard_sizes: ShardSizes) -> tuple[bool, bool, float]:
        """Return the sort key for choosing a shard's worker: punctual peers first, then its owner, then the earliest finisher.

        The size of a peer's own shard serves as an estimate of its speed.
        """
        samples = sum(shard_sizes[each] for each in self._shards_of(peer) if each not in self.received[peer].shards)
        return peer in self.late, peer != shard, (samples + shard_sizes[shard]) / max(shard_sizes.get(peer, 0), 0.1)

    def _majority(self, statuses: Mapping[int, PeerStatus]) -> ShardReport:
        """Return a report that most peers agree with.

        Finite weights always win. Ties go to the weights that were loaded longest ago, and then to those closest to all others. A host's
        secondary peers only break ties, because they may have read a file that they wrote during a fast-forward.
        """

        def rank(peer: int) -> tuple[object, ...]:
            own = self.received[peer]
            status = statuses.get(peer, PeerStatus())
            votes = [
                statuses.get(slot, PeerStatus()).is_secondary
                for slot, each in self.received.items()
                if _agree(own, each)
            ]
            counts = -votes.count(False), -len(votes)
            # Machines that have only drifted are closer to each other than to one with other data.
            others = self.received.values() if len(votes) == 1 else ()
            spread = sum(distance(own.fingerprint.weights, each.fingerprint.weights) for each in others)
            return (
                not own.fingerprint.is_finite,
                counts,
                status.loaded,
                not own.shards,
                status.is_secondary,
                spread,
                peer,
            )

        return self.received[min(self.received, key=rank)]

    def _find_suspect(self, eligible: list[int]) -> None:
        """Mark a peer's shard for recomputation if it is the only non-finite one.

        A numerical overflow recurs on another peer, whereas the error of a faulty device does not.
        """
        non_finite = [peer for peer in eligible if not self.received[peer].is_finite]
        if self._suspect is None and len(non_finite) == 1:
            self._suspect = non_finite[0]

    def entry(self, gap: float) -> LogEntry:
        """Merge the shards into a log entry, and update `faulty`. Call this once `assign` yields nothing.

        `gap` is the time since the previous entry. Large vectors are all-reduced separately, so their entry has no data.
        """
        reference = self._reference
        assert reference is not None
        sources = {shard: self._assigned[shard] for shard in reference.shard_sizes}
        used = [self.received[peer] for peer in sorted(set(sources.values()))]
        suspect = self._suspect
        if suspect is not None and suspect not in sources.values() and all(each.is_finite for each in used):
            self.faulty = {suspect}
        return merge(reference, self.received, sources, gap)


def merge(reference: ShardReport, reports: Mapping[int, ShardReport], sources: dict[int, int], gap: float) -> LogEntry:
    """Build an entry from the report of each shard's source. The order in which the reports arrived does not affect it."""
    data = b""
    if not reference.size:
        results = {peer: split(reports[peer].data) for peer in sources.values()}
        data = join(results[worker][reports[worker].shards.index(shard)] for shard, worker in sources.items())
    elif 4 * reference.size <= SMALL_BYTES:
        vectors = [np.frombuffer(reports[peer].data, np.float32) for peer in sorted(set(sources.values()))]
        with np.errstate(all="ignore"):
            data = sum(vectors[1:], vectors[0]).tobytes()
    position, name, fingerprint, _, shard_sizes, *_ = reference
    return LogEntry(position, name, fingerprint, shard_sizes, sources, bool(reference.size), 0.0, gap, data)


def merge_unanimous(reports: Mapping[int, ShardReport]) -> LogEntry:
    """Build the entry of unanimous reports. Its `gap` is the longest time that a peer was busy, so it needs no clock."""
    first = reports[min(reports)]
    busy = max([each.busy for each in reports.values()])
    return merge(first, reports, {shard: shard for shard in first.shard_sizes}, busy)


def is_unanimous(reports: Mapping[int, ShardReport]) -> bool:
    """Return whether the reports leave nothing to decide: they all match, and each shard is finite and comes from its owner."""
    first = reports[min(reports)]
    sizes = first.shard_sizes
    return set() < sizes.keys() <= reports.keys() and all(
        each.is_finite
        and each.shard_sizes == sizes
        and each.shards == ((peer,) if peer in sizes else ())
        and (each is first or _agree(each, first))
        for peer, each in reports.items()
    )


def _agree(one: ShardReport, other: ShardReport) -> bool:
    """Return whether two reports describe the same operation, with matching fingerprints."""
    return _operation_of(one) == _operation_of(other) and not one.fingerprint.difference(other.fingerprint)


def is_valid(shards: ShardReport) -> bool:
    """Return whether the fields of a report are consistent."""
    if not shards.position or not (
        set(shards.shards) <= shards.shard_sizes.keys() and all(samples > 0 for samples in shards.shard_sizes.values())
    ):
        return False
    if not 0 <= shards.num_exact <= shards.size or (shards.is_streamed and 4 * shards.size <= SMALL_BYTES):
        return False
    if shards.size:
        is_inline = shards.shards and 4 * shards.size <= SMALL_BYTES
        return (
            bool(shards.shard_sizes) and shards.size > 0 and len(shards.data) == (4 * shards.size if is_inline else 0)
        )
    try:
        return len(split(shards.data)) == len(shards.shards)
    except ValueError:
        return False
