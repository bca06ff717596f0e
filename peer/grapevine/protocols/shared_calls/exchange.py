"""The leader's side of one entry: it collects the shards, and finds a backup worker for each that is late, lost or wrong."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

import numpy as np

from grapevine.protocols.shared_calls.fingerprints import distance
from grapevine.protocols.shared_calls.messages import SMALL_BYTES, Compute, Division, Entry, Shards, Status, join, split

#: The first shard may take so many times as long as usual, and so many seconds more.
IDLE_FACTOR: Final = 3.0
IDLE_SECONDS: Final = 1.0
#: To compute a shard again takes about as long as the shard. So a machine may be late by a little more, and at least by so many seconds.
GRACE: Final = 1.5
MIN_GRACE_SECONDS: Final = 0.15


class Exchange:
    """The shards of one entry. usual: how long the longest shard of such an entry has taken lately.

    received: the last `Shards` of each machine. late: machines that have missed their deadline. faulty: machines whose shard was not
    finite, although another machine has got a finite one."""

    def __init__(self, usual: float, now: float) -> None:
        self.received: dict[int, Shards] = {}
        self.late: set[int] = set()
        self.faulty: set[int] = set()
        self.opened_at = now
        self.was_delayed = False  # by a missed deadline, or by rows that were assigned again
        self._usual = usual
        self._first_at: float | None = None  # when the first computed shard arrived
        self._reference: Shards | None = None  # what the majority computes
        self._assigned: dict[int, int] = {}  # the machine that must compute each shard
        self._due_at: dict[int, float] = {}  # for machines that have got a `Compute`
        self._doubted: int | None = None
        self._extras: dict[int, float] = {}

    @property
    def seconds(self) -> float:
        """How long the longest shard has taken."""
        return max((each.seconds for each in self.received.values()), default=0.0)

    @property
    def is_streamed(self) -> bool:
        return any(each.is_streamed for each in self.received.values())

    @property
    def has_dissent(self) -> bool:
        """Whether a machine may have drifted from the majority. The inputs of an evaluation do not count."""
        reference = self._reference
        assert reference is not None
        is_training = reference.size or reference.position[1:2] == (0,)
        marks = (each.fingerprint for each in self.received.values() if each.name == reference.name)
        causes = set(map(reference.fingerprint.difference, marks))
        return "weights" in causes or bool(is_training and "inputs" in causes)

    def add(self, machine: int, shards: Shards, now: float) -> None:
        self.received[machine] = shards
        self._due_at.pop(machine, None)
        if shards.shards and self._first_at is None:
            self._first_at = now

    def deadline(self, machine: int, extra: float) -> float:
        """Return when a machine is late. extra: further seconds that it may take. They don't shrink while it catches up."""
        extra = self._extras[machine] = max(extra, self._extras.get(machine, 0.0))
        if machine in self._due_at:
            return self._due_at[machine]
        if self._first_at is None:
            return self.opened_at + IDLE_FACTOR * self._usual + IDLE_SECONDS + extra
        return self._first_at + max(GRACE * self.seconds, MIN_GRACE_SECONDS) + extra

    def awaited(self) -> set[int]:
        """Return the machines whose shards are missing."""
        if self._reference is not None:
            return set(self._due_at)
        return {owner for each in self.received.values() for owner in each.division} - self.received.keys()

    def give_up(self, machine: int) -> None:
        """Wait no longer for a machine."""
        self.late.add(machine)
        if self._due_at.pop(machine, None) is not None:
            del self.received[machine]

    def assign(self, statuses: Mapping[int, Status], now: float) -> Iterator[tuple[int, Compute]]:
        """Yield the requests for all shards that nobody has computed or computes. Call this when nobody is awaited."""
        reference = self._reference = self._reference or self._majority(statuses)
        able = [machine for machine, each in self.received.items() if _agree(each, reference)]
        self._doubt(able)
        able = [machine for machine in able if machine != self._doubted] or able
        if not able:  # all of the majority are lost
            self._reference = None
            if self.received:
                yield from self.assign(statuses, now)
            return
        division = reference.division
        self._assigned = {
            shard: machine
            for machine in sorted(able, key=lambda machine: len(self.received[machine].shards))
            if self.received[machine].division == division
            for shard in self.received[machine].shards
        }
        if reference.size:  # a vector can't be taken apart
            self._drop_overlapping()
        for shard in sorted(division.keys() - self._assigned.keys(), key=division.__getitem__, reverse=True):
            self._assigned[shard] = min(able, key=lambda machine: self._rank(machine, shard, division))
        for machine in able:
            shards, has = self._shards_of(machine), self.received[machine]
            is_done = has.division == division and set(shards) <= set(has.shards)
            is_done &= not reference.size or len(shards) == len(has.shards)
            if shards and not is_done:
                ratio = sum(division[shard] for shard in shards) / max(division.get(machine, 0), 1)
                self._due_at[machine] = now + IDLE_SECONDS + 2 * IDLE_FACTOR * ratio * max(self.seconds, self._usual)
                yield machine, Compute(reference.position, division, shards)

    def _shards_of(self, machine: int) -> tuple[int, ...]:
        return tuple(shard for shard, assigned in self._assigned.items() if assigned == machine)

    def _drop_overlapping(self) -> None:
        for machine in set(self._assigned.values()):
            if set(shards := self._shards_of(machine)) != set(self.received[machine].shards):
                for shard in shards:
                    del self._assigned[shard]

    def _rank(self, machine: int, shard: int, division: Division) -> tuple[bool, bool, float]:
        """Order the machines for a shard: its owner first, then the one that would finish first. Rows stand for speeds."""
        rows = sum(division[each] for each in self._shards_of(machine) if each not in self.received[machine].shards)
        return machine in self.late, machine != shard, (rows + division[shard]) / max(division.get(machine, 0), 0.1)

    def _majority(self, statuses: Mapping[int, Status]) -> Shards:
        """Return what most machines compute. Finite weights always win. In a tie, the older ones win, then the central ones.

        Further processes of a host only break a tie, because they may have read a file that they have written during a fast-forward."""

        def rank(machine: int) -> tuple[object, ...]:
            own, status = self.received[machine], statuses.get(machine, Status())
            votes = [
                statuses.get(slot, Status()).is_secondary for slot, each in self.received.items() if _agree(own, each)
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
                machine,
            )

        return self.received[min(self.received, key=rank)]

    def _doubt(self, able: list[int]) -> None:
        """Let another machine repeat a shard that is not finite, if it is the only one. An overflow repeats, a faulty device does not."""
        broken = [machine for machine in able if not self.received[machine].is_finite]
        if self._doubted is None and len(broken) == 1:
            self._doubted = broken[0]

    def entry(self, gap: float) -> Entry:
        """Return the entry. Call this when `assign` has yielded nothing. The sum of large vectors is left out."""
        reference = self._reference
        assert reference is not None
        sources = {shard: self._assigned[shard] for shard in reference.division}
        used = [self.received[machine] for machine in sorted(set(sources.values()))]
        doubted = self._doubted
        if doubted is not None and doubted not in sources.values() and all(each.is_finite for each in used):
            self.faulty = {doubted}
        data = b""
        if not reference.size:
            results = {machine: split(self.received[machine].data) for machine in sources.values()}
            data = join(results[by][self.received[by].shards.index(shard)] for shard, by in sources.items())
        elif 4 * reference.size <= SMALL_BYTES:
            with np.errstate(all="ignore"):
                data = np.sum([np.frombuffer(each.data, np.float32) for each in used], axis=0).tobytes()
        position, name, fingerprint, _, division, *_ = reference
        return Entry(position, name, fingerprint, division, sources, bool(reference.size), 0.0, gap, data)


def _agree(one: Shards, other: Shards) -> bool:
    vectors = ((each.name, each.size, each.is_streamed, each.num_exact, each.is_half) for each in (one, other))
    return len({*vectors}) == 1 and not one.fingerprint.difference(other.fingerprint)


def is_valid(shards: Shards) -> bool:
    """Return whether the fields of a message fit each other."""
    if not (set(shards.shards) <= shards.division.keys() and all(rows > 0 for rows in shards.division.values())):
        return False
    if not 0 <= shards.num_exact <= shards.size or (shards.is_streamed and 4 * shards.size <= SMALL_BYTES):
        return False
    if shards.size:
        is_inline = shards.shards and 4 * shards.size <= SMALL_BYTES
        return bool(shards.division) and shards.size > 0 and len(shards.data) == (4 * shards.size if is_inline else 0)
    try:
        return len(split(shards.data)) == len(shards.shards)
    except ValueError:
        return False
