"""The records that the peers of a run publish about themselves, and how these records reach all peers. The functions get the time as an
argument.

A run has a fixed number of places for peers, the slots, numbered from 0. The process that has a slot is called its member. It publishes a
record about itself, and only this process changes the record. Peers forward the records of others.

Of two records, the one with the greater (incarnation, version) is the newer one. A new process that takes a slot uses a greater incarnation
than the process before. A process increases the version with each change of its record.

A record contains the neighbours to which its member has no connection. From the records, each peer computes which members it can reach over
paths of connections. A member that it can't reach is lost. So no peer declares another one lost, and there are no false reports to correct.

`Coordination` sends changes that decide who takes part to all neighbours at once. All other changes, such as the statistics of the last
second, wait for the next periodic message. Periodic messages also repeat records that were not delivered.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import islice
from typing import Final, NamedTuple

from grapevine.gossip.digest import MAX_AGE_SECONDS, MAX_COUNT, NO_DIGEST, Digest, invalid_field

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
#: The epoch of a valid proposal (views.py) is smaller than this. A new epoch begins when the set of members changes.
MAX_EPOCH: Final = 1 << 20
#: The epoch may also increase by at most this number at once. This limit applies after this peer has made its first proposal.
MAX_EPOCH_STEP: Final = 1 << 18
#: Seconds for which a lost member keeps its slot. After that, a new machine can take the slot.
SLOT_KEPT_SECONDS: Final = 30.0
#: The maximum length of an address.
MAX_ADDRESS: Final = 255


class State(enum.IntEnum):
    """The state of a peer in the course of a run, which it publishes in its record."""

    STARTING = 1  # it does not have the state of the run yet
    READY = 2  # it has the start state, and trains as soon as the run begins
    TRAINING = 3
    FINISHED = 4  # it has done its last round, but still answers requests
    DRAINING = 5  # it is about to exit


class Checkpoint(NamedTuple):
    """A checkpoint with which the run can begin.

    round: the first round after the checkpoint. samples_clock: the number of samples in all updates of the cluster before this round."""

    round: int
    samples_clock: int


class Proposal(NamedTuple):
    """Which peers should take part in the next sum over all peers, according to one peer. The peers agree on this before each sum
    (views.py).

    epoch: the number of the proposal. All peers that take part must have the same one.
    members: a hash of the proposed peers.
    samples_clock, round: how far the training state of this peer is: the number of samples in its updates, and the next round.
    finished_in: the id of the view (the agreed set of peers) whose sum produced this state."""

    epoch: int = 0
    members: int = 0
    samples_clock: int = 0
    round: int = 0
    finished_in: int = 0


class Member(NamedTuple):
    """The record that a peer publishes about itself.

    slot: its number in the run. incarnation, version: together, they determine which of two records of a slot is the newer one.
    process: a random number that distinguishes two processes that have the same slot one after the other.
    address: "host:port" where the other peers can connect to it.
    round: its current round. If it has left the run, the first round in which it does not take part.
    broken_links: the neighbours to which it should have a connection but has none, in ascending order.
    checkpoints: its checkpoints, until training begins.
    start_clock: the sample clock (the number of samples in all updates) of the state with which the run began.
    proposal: the set of peers that it proposes for the next sum, for algorithms that sum over all peers.
    digest: its statistics. age_seconds: how old they were when the record was sent. The protocol makes no decision with these two."""

    slot: int
    incarnation: int = 0
    version: int = 0
    process: int = 0
    state: State = State.STARTING
    address: str = ""
    round: int = 0
    broken_links: tuple[int, ...] = ()
    checkpoints: tuple[Checkpoint, ...] = ()
    start_clock: int = 0
    proposal: Proposal = Proposal()
    digest: Digest = NO_DIGEST
    age_seconds: float = 0.0

    def takes_part(self, round: int) -> bool:
        """Return whether this peer takes part in that round. The result is also True for rounds before its first one."""
        return round < self.round if self.has_left else self.state is not State.STARTING

    @property
    def has_left(self) -> bool:
        return self.state > State.TRAINING

    def is_newer_than(self, other: Member) -> bool:
        return (self.incarnation, self.version, self.process) > (other.incarnation, other.version, other.process)


class Held(NamedTuple):
    """A record that this peer has stored. published_at: when the other peer published it, on the clock of this peer."""

    member: Member
    published_at: float


class NewRecord(NamedTuple):
    """A record of a peer that has replaced an older one. before: None if it is the first record for this slot (the number of the peer)."""

    before: Member | None
    after: Member

    @property
    def is_urgent(self) -> bool:
        """Whether all peers must receive this change at once. This is so if it can change who takes part, who is reachable, or which peers
        take part in the next sum.

        Other changes, such as new statistics, wait for the next periodic message."""
        before, after = self
        if before is None or before.process != after.process or before.incarnation != after.incarnation:
            return True
        if before.has_left and after.has_left:
            return before.round != after.round
        if before.proposal != after.proposal:
            return True
        return (
            before.state is not after.state
            or before.broken_links != after.broken_links
            or before.address != after.address
            or before.checkpoints != after.checkpoints
            or before.start_clock != after.start_clock
        )


def invalid_member_field(member: Member, num_slots: int) -> str | None:
    """Check the record that another peer has sent. Return the name of a field with an invalid value, or None if all are valid. num_slots:
    the maximum number of peers."""
    links = member.broken_links
    checks = {
        "slot": 0 <= member.slot < num_slots,
        "incarnation": 0 <= member.incarnation < MAX_VERSION,
        "version": 0 <= member.version < MAX_VERSION,
        "round": 0 <= member.round <= MAX_COUNT,
        "proposal": member.proposal.epoch < MAX_EPOCH and min(member.proposal) >= 0,
        "address": len(member.address) <= MAX_ADDRESS and member.address.isprintable(),
        "broken_links": len(links) <= MAX_BROKEN_LINKS and all(0 <= slot < num_slots for slot in links),
        "checkpoints": len(member.checkpoints) <= MAX_CHECKPOINTS
        and all(0 <= number <= MAX_COUNT for checkpoint in member.checkpoints for number in checkpoint),
        "start_clock": 0 <= member.start_clock <= MAX_COUNT,
        "age_seconds": 0 <= member.age_seconds <= MAX_AGE_SECONDS,
    }
    return next((field for field, valid in checks.items() if not valid), invalid_field(member.digest, num_slots))


class Members:
    """The newest record of each peer that this peer has received. For each connection, also which of these records must still be sent to
    the neighbour.

    A slot is the number of a peer in the run.

    neighbors: a function that returns the peers with a permanent connection to a slot. They receive its record directly, so this peer does
    not forward it to them. Empty if the graph changes from round to round.
    all_train: whether a slot without a record takes part in the training. This is so in simulations, where all peers train from the
    beginning. Otherwise such a slot is empty.
    rival: a newer record for the slot of this process, which another process has written. So both processes use the same slot.

    The memory is bounded by one record for each slot, and one slot number for each slot and connection."""

    __slots__ = ("_held", "_unsent", "all_train", "neighbors", "num_slots", "rival", "slot")

    def __init__(self, slot: int, num_slots: int, *, process: int = 0, all_train: bool = False) -> None:
        self.slot = slot
        self.num_slots = num_slots
        self.all_train = all_train
        self.neighbors: Callable[[int], Collection[int]] = lambda slot: ()
        self.rival: Member | None = None
        own = Member(slot, process=process, state=State.TRAINING if all_train else State.STARTING)
        self._held: dict[int, Held] = {slot: Held(own, 0.0)}
        self._unsent: dict[int, dict[int, None]] = {}  # link -> slots, in the order of their changes

    @property
    def held(self) -> Mapping[int, Held]:
        """The stored records by slot (the number of the peer), including the record of this peer."""
        return self._held

    @property
    def own(self) -> Member:
        return self._held[self.slot].member

    def get(self, slot: int) -> Member | None:
        held = self._held.get(slot)
        return None if held is None else held.member

    # changes

    def publish(self, member: Member, now: float) -> NewRecord:
        """Replace the record of this peer by a new one, which gets the next version. Return the change."""
        before = self.own
        after = member._replace(version=before.version + 1)
        self._store(after, now, sender=self.slot)
        return NewRecord(before, after)

    def outrank_rival(self, now: float) -> NewRecord | None:
        """Take over the slot (the number of this peer) from the process that wrote the record `rival`. Call this only after that process
        has ended.

        The record of this peer gets a greater incarnation, so that all peers accept it as the newer one. Return the change, or None without
        a rival."""
        rival, self.rival = self.rival, None
        if rival is None:
            return None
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
        self._held[slot] = Held(member, now - member.age_seconds)
        up_to_date = {sender, slot}
        if slot != self.slot and member.state >= State.TRAINING:  # before that, it may not have all its links
            up_to_date.update(j for j in self.neighbors(slot) if not self.is_broken(slot, j))
        for link, unsent in self._unsent.items():
            if link not in up_to_date:
                unsent.pop(slot, None)
                unsent[slot] = None

    def _send_past_broken_links(self, before: Member | None, after: Member) -> None:
        """Mark some records as unsent for a neighbour, because this neighbour has just lost its connections to the peers that wrote them.

        These peers had sent their records over these connections, and the last ones may be lost. after: the record in which the neighbour
        reports the loss. before: its previous record."""
        unsent = self._unsent.get(after.slot)
        if unsent is not None and after.broken_links:
            had = before.broken_links if before is not None else ()
            unsent.update(dict.fromkeys(slot for slot in after.broken_links if slot in self._held and slot not in had))

    # sending

    def link_up(self, peer: int) -> None:
        """Mark all records as unsent for a neighbour with a new connection. This includes the record of its own slot, because the process
        may be a new one."""
        slots = (self.slot, *self._held)
        self._unsent[peer] = dict.fromkeys(slot for slot in slots if self._held[slot].member.version)

    def link_down(self, peer: int) -> None:
        self._unsent.pop(peer, None)

    def unsent(self, peer: int, now: float, only: Collection[int] | None = None) -> list[Member]:
        """Return the records that must be sent to that neighbour now, the oldest change first. The caller must call `sent` after it has
        sent them.

        only: the slots (numbers of peers) whose records may be in the result. None: all."""
        slots = (slot for slot in self._unsent.get(peer, ()) if only is None or slot in only)
        return [self._as_of(slot, now) for slot in islice(slots, MAX_IN_MESSAGE)]

    def sent(self, peer: int, members: Iterable[Member]) -> None:
        """Record that these records were sent to that neighbour, so that `unsent` does not return them again."""
        unsent = self._unsent.get(peer, {})
        for member in members:
            if self._held[member.slot].member.version == member.version:
                unsent.pop(member.slot, None)

    def _as_of(self, slot: int, now: float) -> Member:
        member, published_at = self._held[slot]
        return member._replace(age_seconds=min(max(now - published_at, 0.0), MAX_AGE_SECONDS))

    # membership and reachability

    def takes_part(self, slot: int, round: int) -> bool:
        member = self.get(slot)
        return self.all_train if member is None else member.takes_part(round)

    def has_left(self, slot: int) -> bool:
        member = self.get(slot)
        return member is not None and member.has_left

    def runs(self, slot: int) -> bool:
        """Return whether a process has this slot (the number of a peer) and forwards messages. This peer may be unable to reach it."""
        member = self.get(slot)
        return self.all_train if member is None else member.state < State.DRAINING

    def is_broken(self, i: int, j: int) -> bool:
        """Return whether the connection between two peers is broken, according to the record of at least one of them."""
        one, other = self.get(i), self.get(j)
        return (one is not None and j in one.broken_links) or (other is not None and i in other.broken_links)

    def reachable(
        self,
        links: Collection[int],
        neighbors: Callable[[int], Collection[int]],
        forwards: Callable[[int], bool],
    ) -> set[int]:
        """Return the peers that this peer can reach over a path of working connections.

        links: the peers to which this peer is connected. neighbors: a function that returns the neighbours of a peer in the graph.
        forwards: a function that returns whether a peer forwards messages. A path can't lead over other peers."""
        border = [j for j in neighbors(self.slot) if j in links and forwards(j)]
        reached = {self.slot, *border}
        while border:
            border = list(
                dict.fromkeys(
                    j
                    for i in border
                    for j in neighbors(i)
                    if j not in reached and forwards(j) and not self.is_broken(i, j)
                )
            )
            reached.update(border)
        reached.discard(self.slot)
        return reached
