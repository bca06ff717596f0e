"""Decides when a peer sends which membership records to its neighbours.

A small cluster floods all records: urgent changes at once, and heartbeats with the next periodic message. In a large cluster, a peer's
traffic depends only on its degree:

- Urgent changes of other peers are batched within a fixed budget of messages, as in SWIM (Das et al. 2002). After a quiet period, they
  are forwarded at once.
- A peer reports a broken link at once. If its other links change more than once per heartbeat interval, the next heartbeat reports them
  together. That interval grows with the cluster, which limits the records per second while many peers repair the graph.
- A heartbeat goes only to the neighbours, and to the peers that ask for it (members/watchers.py).
- Neighbours compare checksums of their tables, on a new link and periodically. They send only the parts that differ (anti-entropy).
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, Protocol

from grapevine.members.budget import Budget
from grapevine.members.digest import publish_every
from grapevine.members.records import Member, Members, NewRecord, State
from grapevine.members.watchers import Watchers

#: A cluster with more members than this is large.
MAX_SMALL: Final = 8
#: The same limit for engines that read all heartbeats. Their steps can wait for records, so batching would slow them down.
MAX_SMALL_IF_FLOODED: Final = 32
#: The budget of a peer for messages with forwarded records. Its links share it equally.
MESSAGES_A_SECOND: Final = 32
#: Each link may carry a message after this time, however many links there are.
MAX_PAUSE_SECONDS: Final = 0.25
#: After a quiet period, a link may carry this many messages without a pause.
BURST: Final = 4
#: The budget of a peer for heartbeats that it floods because their origin has a link that does not answer.
DETOURS_A_SECOND: Final = 4
#: One in this many heartbeats carries the checksums of the table.
COMPARE_EVERY: Final = 4

WakeAt = Callable[[float], object]


class RecordSender(Protocol):
    def send_members(self, peer: int, members: Sequence[Member], *, at_once: bool) -> bool:
        """Send at most MAX_IN_MESSAGE records. Return False if there is no connection or if its queue is full.

        Args:
            at_once: Whether to queue the message behind others. If False, it is sent only over an idle link.
        """


class Dissemination:
    """Sends the records in `members`.

    Args:
        links: The process at the other end of each link. The caller keeps it up to date.
        wake_at: Requests a call of `wake` at a time. Without it, as in simulations, no record is delayed.
        needs_all_heartbeats: Whether the training reads the heartbeats of all peers, so that a large cluster must flood them too.
    """

    def __init__(
        self,
        members: Members,
        links: Mapping[int, int],
        sender: RecordSender,
        wake_at: WakeAt | None = None,
        needs_all_heartbeats: bool = True,
    ) -> None:
        self.wake_at, self.needs_all_heartbeats = wake_at, needs_all_heartbeats
        self.watchers = Watchers()
        self._members, self._links, self._sender = members, links, sender
        self._due: dict[int, dict[int, None]] = {}  # link -> the slots for its next messages, in order
        self._budgets: dict[int, Budget] = {}
        self._detours = Budget(2 * DETOURS_A_SECOND)
        self._link_changes = Budget(1)
        self._leader = members.slot  # the peer with the highest round since the last heartbeat
        self._num_heartbeats = 0
        self._will_wake = False

    def stop_delaying(self) -> None:
        """Send all later records at once, because this peer is about to exit."""
        self.wake_at = None

    @property
    def is_on_demand(self) -> bool:
        """Whether the heartbeats of peers without a link arrive only on request."""
        return self._is_large and not self.needs_all_heartbeats

    @property
    def _is_large(self) -> bool:
        return len(self._members.held) > self._max_small

    @property
    def _is_starting_large(self) -> bool:
        return self._members.own.state < State.TRAINING and self._members.num_slots > self._max_small

    @property
    def _max_small(self) -> int:
        return MAX_SMALL_IF_FLOODED if self.needs_all_heartbeats else MAX_SMALL

    def delays_link_change(self, now: float) -> bool:
        """Return whether this peer's record should report a new or released link only with the next heartbeat."""
        members = self._members
        if not self._is_large or self.wake_at is None or members.own.state is not State.TRAINING:
            return False
        return not self._link_changes.take(publish_every(members.num_slots), now)

    # events

    def link_up(self, peer: int, now: float) -> None:
        """Send all records over a new link. A known peer that trains sends checksums instead, which show what it lacks."""
        members, other = self._members, self._members.get(peer)
        is_known = other is not None and (other.process, other.state) == (self._links[peer], State.TRAINING)
        members.link_up(peer, only_own=is_known and self._is_large and self.wake_at is not None)
        self._budgets[peer] = Budget(BURST)
        self._due[peer] = dict.fromkeys(members.unsent_slots(peer))
        compares = self.wake_at is not None and members.own.state >= State.TRAINING
        while self._send(peer, now, self._due[peer], with_checksums=compares):
            pass

    def send_changes(self, changes: Iterable[NewRecord], now: float) -> None:
        """Send urgent changes of this peer's record to all neighbours, after the records that are waiting."""
        for change in changes:
            self._add_urgent(change)
        self._flush(now, is_paced=False)

    def forward(self, sender: int, received: Iterable[Member], changes: Iterable[NewRecord], now: float) -> None:
        """Handle a message from a neighbour. `changes` are those of its records that were new."""
        members, is_on_demand = self._members, self.is_on_demand
        hops = self.watchers.next_hops(self._links, now)
        for change in changes:
            after = change.after
            if change.is_urgent:
                self.watchers.note(sender, change, publish_every(members.num_slots), now)
                self._add_urgent(change)
            elif is_on_demand:
                self._add(self._links if self._takes_detour(sender, change, now) else hops, (after.slot,))
                if after.round > members.held[self._leader].member.round:
                    self._leader = after.slot
        for member in received:
            if member.checksums and member.slot == sender and sender in self._links and self._is_large:
                self._add((sender,), members.compare(sender, member.checksums))
        self._flush(now)

    def send_unsent(self, now: float) -> None:
        """Send the periodic message to all neighbours."""
        self._flush(now)
        if not self.is_on_demand:
            for peer in self._links:
                self._send(peer, now, None, at_once=False)
            return
        members = self._members
        self._num_heartbeats += 1
        # The record of a peer that is far ahead is passed on, so that each peer can tell how far it is behind.
        leader, self._leader = members.held[self._leader].member, members.slot
        slots = (members.slot, leader.slot) if leader.round > members.own.round + 1 else (members.slot,)
        for peer in self._links:
            self._send(peer, now, slots, with_checksums=self._num_heartbeats % COMPARE_EVERY == 0)

    def send_own(self, now: float) -> None:
        """Send this peer's heartbeat without waiting for the periodic message."""
        self._add(self._links, (self._members.slot,))
        self._flush(now)

    def wake(self, now: float) -> None:
        self._will_wake = False
        self._flush(now)

    # sending

    def _takes_detour(self, sender: int, change: NewRecord, now: float) -> bool:
        """Return whether to flood a heartbeat, so that the other end of a failing link can tell it from a lost peer."""
        before, after = change
        silent = {link.peer for link in after.digest.links if not link.answers}
        if before is not None and sender == after.slot:  # at the first report, the link may only be new
            silent &= {link.peer for link in before.digest.links if not link.answers}
        return bool(silent) and self._detours.take(1 / DETOURS_A_SECOND, now)

    def _add_urgent(self, change: NewRecord) -> None:
        # A peer behind a broken link may be lost, and then its last heartbeat must reach all peers.
        last_heartbeats = change.after.broken_links if self.is_on_demand else ()
        self._add(self._links, (*last_heartbeats, change.after.slot))

    def _add(self, links: Iterable[int], slots: Collection[int]) -> None:
        for peer in links:
            self._due.setdefault(peer, {}).update(dict.fromkeys(slots))

    def _flush(self, now: float, *, is_paced: bool = True) -> None:
        """Send the due records as far as the budget allows, and request a call of `wake` for the others."""
        is_paced = is_paced and self.wake_at is not None and (self._is_large or self._is_starting_large)
        pause = min(len(self._links) / MESSAGES_A_SECOND, MAX_PAUSE_SECONDS)
        for peer, due in list(self._due.items()):
            unsent = self._members.unsent_slots(peer)
            while any(slot in unsent for slot in due):
                if is_paced and not self._budgets[peer].take(pause, now):
                    self._request_wake(now + pause)
                    break
                if not self._send(peer, now, due):
                    break
            else:
                del self._due[peer]

    def _request_wake(self, when: float) -> None:
        if self.wake_at is not None and not self._will_wake:
            self._will_wake = True
            self.wake_at(when)

    def _send(
        self, peer: int, now: float, only: Iterable[int] | None, *, at_once: bool = True, with_checksums: bool = False
    ) -> bool:
        """Send a neighbour one message with records that it lacks. Return whether there was such a message, and room for it."""
        members = self._members
        records = members.unsent(peer, now, only)
        if with_checksums and records and records[0].slot == members.slot:
            records[0] = records[0]._replace(checksums=tuple(members.checksums))
        if is_sent := bool(records) and self._sender.send_members(peer, records, at_once=at_once):
            members.sent(peer, records)
            for record in records:
                self._due.get(peer, {}).pop(record.slot, None)
        return is_sent
