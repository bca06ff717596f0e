"""Cluster membership: each peer publishes a versioned record about itself, which is gossiped to all others.

A run has a slot for each peer id. The process that has a slot is its member. Only this process changes its record; peers forward it. Of two
records, the one with the greater (incarnation, version) is the newer one. A new process that takes a slot uses a greater incarnation than
the process before, and it increases the version with each change.

A record contains the neighbours to which its member has no link. From the records, each peer computes which members it can reach. A member
that it can't reach is lost. So no peer declares another one lost, and there are no false reports to correct.

Urgent changes reach all peers. Other changes are heartbeats, which may reach only the neighbours (members/dissemination.py).
"""

import enum
import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

from grapevine.members.anomaly import ALL_NORMAL, Anomaly, Screened
from grapevine.members.digest import MAX_AGE_SECONDS, MAX_COUNT, NO_DIGEST, Digest, invalid_field
from grapevine.members.limits import NO_LIMITS, Limits
from grapevine.members.loop_progress import NO_LOOP, LoopProgress
from grapevine.members.offer import NO_OFFER, Offer
from grapevine.members.outcome import NO_OUTCOME, Outcome
from grapevine.members.validation import Best, Validation

#: The maximum number of peers' records in one message.
MAX_IN_MESSAGE: Final = 32
#: The maximum number of broken links in one record. If a member has more, the other peers treat the rest as intact.
MAX_BROKEN_LINKS: Final = 512
#: The incarnation and the version of a valid record are smaller than this.
MAX_VERSION: Final = 1 << 62
#: The incarnation of a slot may increase by at most this number at once. Other records are ignored. Otherwise one invalid record could use
#: up all incarnations, and the next process of the slot would have no valid one.
MAX_INCARNATION_STEP: Final = 1 << 32
#: The maximum number of checkpoints in one record.
MAX_CHECKPOINTS: Final = 8
#: A worker's checkpoint replaces that of the parameter server only if it has this many times the samples. Periodic ones differ by less.
SERVER_LAG: Final = 2
#: The epoch of a valid proposal (gossip/allreduce/views.py) is smaller than this. A new epoch begins when the set of members changes.
MAX_EPOCH: Final = 1 << 20
#: The epoch may also increase by at most this number at once. This limit applies after this peer has made its first proposal.
MAX_EPOCH_STEP: Final = 1 << 18
#: Seconds for which a lost member keeps its slot. After that, a new peer can take the slot, if it gets no other.
SLOT_KEPT_SECONDS: Final = 30.0
MAX_ADDRESS: Final = 255
#: The value of `gives_from` while a member is behind.
NEVER: Final = 1 << 62
#: A table has this many checksums. Each covers the slots with the same remainder.
NUM_CHECKSUMS: Final = 32

_urgent_fields = attrgetter(
    *("proposal", "state", "broken_links", "address", "checkpoints", "start_clock", "loop.frozen", "loop.has_finished"),
    *(
        "extra_links",
        "is_copying",
        "gives_from",
        "progress",
        "stalled_edges",
        "anomaly",
        "screened.is_notable",
        "loop.speed",
        "loop.is_skipping",
        "loop.num_ended",
        "loop.mean",
        "loop.checksum",
        "outcome",
        "offer",
        "validation",
        "kept",
        "is_validating",
        "is_unfit",
        "log_head",
        "loop.rounds",
        "loop.measured",
        "loop.stride",
        "loop.num_left",
        "watch",
    ),
)


class State(enum.IntEnum):
    """The state of a peer in the course of a run, which it publishes in its record."""

    STARTING = 1  # it does not have the state of the run yet
    READY = 2  # it has the start state, and trains as soon as the run begins
    TRAINING = 3
    FINISHED = 4  # it has done its last round, but still answers requests
    DRAINING = 5  # it is about to exit


class Checkpoint(NamedTuple):
    """Identifies a checkpoint to resume from: the next round, and the number of samples that the cluster had trained on."""

    round: int
    samples_clock: int


#: Stands for the checkpoints of a peer that can't read any of them.
UNREADABLE: Final = Checkpoint(0, 0)


class Proposal(NamedTuple):
    """A peer's proposal for the members (the view) of the next all-reduce, and its training state (gossip/allreduce/views.py).

    Attributes:
        members: A hash of the proposed peers.
        round: The next round.
        finished_in: The id of the view whose all-reduce produced the state.
    """

    epoch: int = 0
    members: int = 0
    samples_clock: int = 0
    round: int = 0
    finished_in: int = 0


class Closed(NamedTuple):
    """The CLOSED message: this peer has finished its batch of this round, or has closed the round.

    Attributes:
        seconds: How long the batch took; 0 if that is unknown, or the batch is unfinished.
        others: Further peers that have closed this round, of which the sender learned earlier (gossip/round_closing/held_messages.py).
    """

    peer: int
    round: int
    seconds: float = 0.0
    others: tuple[int, ...] = ()


class Tally(NamedTuple):
    """The samples on which one process has trained. proto/grapevine/v1/gossip.proto documents each field."""

    peer: int
    first_round: int
    rounds: int
    samples: int
    rate: float
    final_clock: int = 0
    steps: float = 1.0
    delay: float = 0.0
    mixing: float = 1.0
    shortening: float = 1.0

    def is_valid(self, num_slots: int) -> bool:
        is_consistent = self.first_round < self.rounds and self.rate * self.rounds <= MAX_COUNT
        return self.peer < num_slots and is_consistent and all(0 <= number <= MAX_COUNT for number in self)


class Member(NamedTuple):
    """The membership record of a peer. proto/grapevine/v1/gossip.proto documents each field.

    `digest` and `age_seconds` do not affect membership.
    """

    slot: int
    incarnation: int = 0
    version: int = 0
    process: int = 0
    state: State = State.STARTING
    address: str = ""
    round: int = 0
    broken_links: tuple[int, ...] = ()
    extra_links: tuple[int, ...] = ()
    checkpoints: tuple[Checkpoint, ...] = ()
    start_clock: int = 0
    proposal: Proposal = Proposal()
    hostname: str = ""
    token: int = 0
    loop: LoopProgress = NO_LOOP
    revision: int = 0
    watch: int = 0
    checksums: tuple[int, ...] = ()
    is_copying: bool = False
    is_complete: bool = False
    stalled_edges: tuple[int, ...] = ()
    anomaly: Anomaly | None = None
    screened: Screened = ALL_NORMAL
    update_sizes: tuple[float, ...] = ()
    limits: Limits = NO_LIMITS
    outcome: Outcome = NO_OUTCOME
    gives_from: int = 0
    site_samples: int = 0
    has_shift: bool = False
    progress: int = 0
    validation: Validation | None = None
    best: Best | None = None
    kept: Best | None = None
    is_validating: bool = False
    is_unfit: bool = False
    log_head: tuple[float, ...] = ()
    reading: tuple[int, ...] = ()
    offer: Offer = NO_OFFER
    digest: Digest = NO_DIGEST
    age_seconds: float = 0.0

    def takes_part(self, round: int) -> bool:
        """Return whether this peer participates in that round. The result is also True for rounds before its first one."""
        return round < self.round if self.has_left else self.state is not State.STARTING

    @property
    def is_ready_or_training(self) -> bool:
        return self.state in (State.READY, State.TRAINING)

    @property
    def has_left(self) -> bool:
        return self.state > State.TRAINING

    @property
    def is_quarantined(self) -> bool:
        return self.anomaly is not None and self.anomaly.is_quarantined

    @property
    def is_behind(self) -> bool:
        """Whether its model is too old to count for others (gossip/core/catching_up.py)."""
        return self.gives_from >= NEVER

    @property
    def is_evicted(self) -> bool:
        return self.version == MAX_VERSION - 1 and self.state is State.DRAINING

    def evicted(self) -> Member:
        """Return the record that replaces this one after an eviction. Its process can't publish a newer one."""
        last = MAX_VERSION - 1
        return self._replace(version=last, revision=last, state=State.DRAINING, anomaly=None, checksums=())

    def with_age(self, seconds: float) -> Member:
        """Return a copy with another `age_seconds`. This runs for every record on every link, and is faster than `_replace`."""
        return Member._make((*self[:-1], seconds))

    def is_newer_than(self, other: Member) -> bool:
        return (self.incarnation, self.version, self.process) > (other.incarnation, other.version, other.process)


class Held(NamedTuple):
    """A record that this peer has stored.

    Attributes:
        published_at: When the other peer published it, on the clock of this peer.
    """

    member: Member
    published_at: float


class NewRecord(NamedTuple):
    """A record that has replaced an older one.

    Attributes:
        before: None if it is the first record of its slot.
    """

    before: Member | None
    after: Member

    @property
    def is_urgent(self) -> bool:
        """Whether all peers need this change at once, because it can change who participates or who is reachable."""
        before, after = self
        if before is None or before.process != after.process or before.incarnation != after.incarnation:
            return True
        if before.revision != after.revision:
            return True
        if before.has_left and after.has_left and not (before.state is State.FINISHED and before.loop.num_ended):
            return before.round != after.round or before.watch != after.watch
        return _urgent_fields(before) != _urgent_fields(after)


def invalid_member_field(member: Member, num_slots: int) -> str | None:
    """Return the name of a field of a received record that has an invalid value, or None."""
    links = member.broken_links
    checks = {
        "slot": 0 <= member.slot < num_slots,
        "incarnation": 0 <= member.incarnation < MAX_VERSION,
        "version": 0 <= member.version < MAX_VERSION,
        "round": 0 <= member.round <= MAX_COUNT,
        "proposal": member.proposal.epoch < MAX_EPOCH and min(member.proposal) >= 0,
        "address": len(member.address) <= MAX_ADDRESS and member.address.isprintable(),
        "hostname": len(member.hostname) <= MAX_ADDRESS,
        "broken_links": len(links) <= MAX_BROKEN_LINKS and all(0 <= slot < num_slots for slot in links),
        "extra_links": len(member.extra_links) <= MAX_BROKEN_LINKS
        and all(0 <= slot < num_slots for slot in member.extra_links),
        "checkpoints": len(member.checkpoints) <= MAX_CHECKPOINTS
        and all(0 <= number <= MAX_COUNT for checkpoint in member.checkpoints for number in checkpoint),
        "stalled_edges": len(member.stalled_edges) <= MAX_BROKEN_LINKS,
        "anomaly": member.anomaly is None or member.anomaly.is_valid(num_slots),
        "screened": member.screened.is_valid,
        "update_sizes": len(member.update_sizes) in (0, 4) and all(size >= 0 for size in member.update_sizes),
        "site_samples": 0 <= member.site_samples <= MAX_COUNT,
        "start_clock": 0 <= member.start_clock <= MAX_COUNT,
        "loop": member.loop is NO_LOOP or member.loop.is_valid,
        "limits": all(limit >= 0 for limit in member.limits),
        "outcome": member.outcome is NO_OUTCOME or member.outcome.is_valid(num_slots),
        "validation": member.validation is None or member.validation.is_valid(num_slots),
        "best": member.best is None or member.best.is_valid(num_slots),
        "kept": member.kept is None or member.kept.is_valid(num_slots),
        "offer": member.offer is NO_OFFER or member.offer.is_valid,
        "log_head": len(member.log_head) in (0, 2) and all(each >= 0 for each in member.log_head),
        "reading": len(member.reading) in (0, 4) and all(0 <= each <= MAX_COUNT for each in member.reading),
        "checksums": len(member.checksums) in (0, NUM_CHECKSUMS),
        "age_seconds": 0 <= member.age_seconds <= MAX_AGE_SECONDS,
    }
    return next((field for field, valid in checks.items() if not valid), invalid_field(member.digest, num_slots))


class Members:
    """One peer's membership table: the newest record of each slot (`held`), and the records still to be sent on each link.

    Memory is bounded: one record for each slot, and one number for each slot and link.

    Args:
        all_train: Whether a slot without a record participates, as in simulations. Otherwise such a slot is empty.

    Attributes:
        neighbors: Returns the peers with a permanent link to a slot. They receive its record directly, so this peer does not forward it to
            them.
        num_slots: Grows when a peer with a higher id joins.
        rival: A newer record for the slot of this process, which another process has written.
        former: The last record of the process from which this one has taken over the slot.
        checksums: Two tables with equal checksums contain the same urgent changes.
    """

    def __init__(self, slot: int, num_slots: int, *, process: int = 0, all_train: bool = False) -> None:
        self.slot = slot
        self.num_slots = num_slots
        self.all_train = all_train
        self.neighbors: Callable[[int], Collection[int]] = lambda slot: ()
        self.rival: Member | None = None
        self.former: Member | None = None
        own = Member(slot, process=process, state=State.TRAINING if all_train else State.STARTING)
        self.held: dict[int, Held] = {slot: Held(own, 0.0)}
        self.checksums = [0] * NUM_CHECKSUMS
        self._hashes: dict[int, int] = {}
        self._unsent: dict[int, dict[int, None]] = {}  # link -> slots, in the order of their changes

    @property
    def own(self) -> Member:
        return self.held[self.slot].member

    def get(self, slot: int) -> Member | None:
        held = self.held.get(slot)
        return None if held is None else held.member

    # changes

    def publish(self, member: Member, now: float) -> NewRecord:
        """Replace the record of this peer by a new one, which gets the next version. Return the change."""
        before = self.own
        after = member._replace(version=before.version + 1)
        if NewRecord(before, after).is_urgent:
            after = after._replace(revision=after.version)
        self._store(after, now, sender=self.slot)
        return NewRecord(before, after)

    def outrank_rival(self, now: float) -> NewRecord | None:
        """Take over the slot from the process of `rival`, with a greater incarnation. Return the change, or None without a rival."""
        rival, self.rival = self.rival, None
        if rival is None:
            return None
        self.former = rival
        return self.publish(self.own._replace(incarnation=rival.incarnation + 1), now)

    def merge(self, sender: int, members: Iterable[Member], now: float) -> list[NewRecord]:
        """Store the valid records that a neighbour has sent, if they are newer than the known ones. Return the changes."""
        changes = []
        for member in members:
            before = self.get(member.slot)
            if self._is_far_ahead(before, member):
                continue
            if member.slot == self.slot:
                newest = self.rival or self.own
                if member.process != self.own.process and member.is_newer_than(newest):
                    self.rival = member
                continue
            if before is None or member.is_newer_than(before):
                self._store(member, now, sender)
                self._send_past_broken_links(before, member)
                changes.append(NewRecord(before, member))
            elif not before.is_newer_than(member):
                self._unsent.get(sender, {}).pop(member.slot, None)  # the sender has the same record
        return changes

    def _is_far_ahead(self, before: Member | None, after: Member) -> bool:
        incarnation = 0 if before is None else before.incarnation
        epoch = self.own.proposal.epoch
        is_late_epoch = 0 < epoch < after.proposal.epoch - MAX_EPOCH_STEP
        return is_late_epoch or after.incarnation > incarnation + MAX_INCARNATION_STEP

    def _store(self, member: Member, now: float, sender: int) -> None:
        slot = member.slot
        self.num_slots = max(self.num_slots, slot + 1)
        self.held[slot] = Held(member, now - member.age_seconds)
        key = f"{slot} {member.incarnation} {member.process} {member.revision}".encode()
        hashed = int.from_bytes(hashlib.blake2s(key, digest_size=4).digest())
        self.checksums[slot % NUM_CHECKSUMS] ^= self._hashes.get(slot, 0) ^ hashed
        self._hashes[slot] = hashed
        up_to_date = {sender, slot}
        if slot != self.slot and member.state >= State.TRAINING:  # before that, it may not have all its links
            silent = {link.peer for link in member.digest.links if not link.answers}
            up_to_date.update(j for j in self.neighbors(slot) if j not in silent and not self.is_broken(slot, j))
        for link, unsent in self._unsent.items():
            if link not in up_to_date:
                unsent.pop(slot, None)
                unsent[slot] = None

    def _send_past_broken_links(self, before: Member | None, after: Member) -> None:
        """If a neighbour reports new broken links, send it the records of these peers, because it may have missed the last ones."""
        unsent = self._unsent.get(after.slot)
        if unsent is not None and after.broken_links:
            had = before.broken_links if before is not None else ()
            unsent.update(dict.fromkeys(slot for slot in after.broken_links if slot in self.held and slot not in had))

    # sending

    def link_up(self, peer: int, *, only_own: bool = False) -> None:
        """Mark all records as unsent for a new link. This includes that of the neighbour's own slot, as its process may be a new one."""
        slots = (self.slot,) if only_own else (self.slot, *self.held)
        self._unsent[peer] = dict.fromkeys(slot for slot in slots if self.held[slot].member.version)

    def link_down(self, peer: int) -> None:
        self._unsent.pop(peer, None)

    def compare(self, peer: int, checksums: Sequence[int]) -> list[int]:
        """Mark the records as unsent that a neighbour may lack according to its checksums. Return their slots."""
        differing = {i for i, own in enumerate(self.checksums) if own != checksums[i]}
        slots = [slot for slot in self._hashes if slot % NUM_CHECKSUMS in differing] if differing else []
        self._unsent[peer].update(dict.fromkeys(slots))
        return slots

    def unsent_slots(self, peer: int) -> Collection[int]:
        return self._unsent.get(peer, ())

    def unsent(self, peer: int, now: float, only: Iterable[int] | None = None) -> list[Member]:
        """Return the records for the next message to a neighbour, the oldest change first.

        Args:
            only: The permitted slots, in the order in which to send them. None: all.
        """
        unsent = self.unsent_slots(peer)
        slots = unsent if only is None else (slot for slot in only if slot in unsent)
        return [self._as_of(slot, now) for slot in islice(slots, MAX_IN_MESSAGE)]

    def sent(self, peer: int, members: Iterable[Member]) -> None:
        """Record that these records were sent to that neighbour, so that `unsent` does not return them again."""
        unsent = self._unsent.get(peer, {})
        for member in members:
            if self.held[member.slot].member.version == member.version:
                unsent.pop(member.slot, None)

    def _as_of(self, slot: int, now: float) -> Member:
        member, published_at = self.held[slot]
        if member.checksums:
            member = member._replace(checksums=())
        return member.with_age(min(max(now - published_at, 0.0), MAX_AGE_SECONDS))

    # membership and reachability

    def takes_part(self, slot: int, round: int) -> bool:
        member = self.get(slot)
        return self.all_train if member is None else member.takes_part(round)

    def has_left(self, slot: int) -> bool:
        member = self.get(slot)
        return member is not None and member.has_left

    def is_quarantined(self, slot: int) -> bool:
        member = self.get(slot)
        return member is not None and member.is_quarantined

    def prefer_healthy(self, slots: list[int]) -> list[int]:
        """Return these sources of a state without those that are quarantined or behind, unless there are no others."""
        healthy = [slot for slot in slots if not self.is_quarantined(slot)] or slots
        return [slot for slot in healthy if slot not in self.held or not self.held[slot].member.is_behind] or healthy

    def runs(self, slot: int) -> bool:
        """Return whether a process has this slot and forwards messages. This peer may be unable to reach it."""
        member = self.get(slot)
        return self.all_train if member is None else member.state < State.DRAINING

    def is_broken(self, i: int, j: int) -> bool:
        """Return whether the connection between two peers is broken, according to the record of at least one of them."""
        one, other = self.get(i), self.get(j)
        return (one is not None and j in one.broken_links) or (other is not None and i in other.broken_links)

    def reachable(
        self, links: Collection[int], neighbors: Callable[[int], Collection[int]], forwards: Callable[[int], bool]
    ) -> set[int]:
        """Return the peers to which a path of working links leads, over peers for which `forwards` is true.

        Args:
            links: This peer's links.
        """
        found = [j for j in neighbors(self.slot) if j in links and forwards(j)]
        reached = {self.slot, *found}
        for i in found:  # breadth-first search: the list grows during the loop
            for j in neighbors(i):
                if j not in reached and forwards(j) and not self.is_broken(i, j):
                    reached.add(j)
                    found.append(j)
        return reached - {self.slot}


class StartState(NamedTuple):
    """The state with which all peers begin.

    Attributes:
        owner: The peer that sends its checkpoint to the others, or None if none needs it.
    """

    round: int
    samples_clock: int
    owner: int | None


def choose_start(
    offers: Mapping[int, Sequence[Checkpoint]], *, common: bool, parameter_server: int | None
) -> StartState:
    """Return the checkpoint with which all peers begin. It depends only on their records, so all make the same choice.

    The checkpoint with the greatest sample clock is chosen, and peers without one of the same round receive it. So a run can continue with
    lost disks and with another number of peers. Without any, the run begins with a new model.

    Args:
        offers: The checkpoints of each peer.
        common: Prefer the newest round for which all peers have a checkpoint. With `barrier`, the result then equals that of an
            uninterrupted run.
        parameter_server: If it has checkpoints, one of them is used, because only this peer has the state of the optimizer. See SERVER_LAG.
    """
    if common:
        rounds = set.intersection(*({own.round for own in offers[peer]} for peer in offers))
        if rounds:
            newest = max(rounds)
            clocks = (own.samples_clock for peer in offers for own in offers[peer] if own.round == newest)
            return StartState(newest, max(clocks), None)
    found = [(own.samples_clock, -owner, own.round) for owner in offers for own in offers[owner]]
    if not found:
        return StartState(0, 0, None)
    of_server = [each for each in found if -each[1] == parameter_server and SERVER_LAG * each[0] >= max(found)[0]]
    clock, owner, round = max(of_server or found)
    return StartState(round, clock, -owner)
