"""The agreement of the peers on who participates in the next all-reduce along the ring (ring.py).

The members of a run are its current peers. An all-reduce is wrong if two members assume different sets of members. So they first agree on a
view: an epoch number, and the members that form the ring in this epoch. While the members stay the same, no further messages are necessary.

**Proposals.** A member proposes a view in its own record (members/records.py) when the set of reachable members changes, when its
all-reduce fails, or when another member is in a later epoch. It proposes only one view in an epoch. A view is valid as soon as all of its
members have proposed it. So two valid views of the same epoch have no member in common. All members compute the set from the same records,
so their proposals become equal when the records have arrived. The keys of exchanges contain the epoch, so an all-reduce never contains a
vector of an earlier view.

**The common state.** A proposal also identifies the training state of its member. An all-reduce needs the contributions of all members. So
if a member has finished a round, its state contains all contributions of this round. The others then copy this state and do not repeat the
round. If no member has finished the round, all members repeat the all-reduce with the same contributions. After a network partition, two
groups have different states. All members then continue with the state that contains the most samples.

A member makes no proposal during an all-reduce or while it copies a state, because its state may change at any moment then.
"""

from collections.abc import Callable
from typing import Final

from grapevine.gossip.actions import StateId
from grapevine.gossip.allreduce.ring_links import RingLinks
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.effects import View
from grapevine.members.records import Proposal, State
from grapevine_topology.schedule import digest_of

#: A member proposes a set only after it has stayed the same for this time. So the death of a peer needs only one epoch.
SETTLE_SECONDS: Final = 0.05
#: The same time if live peers may be hidden behind lost ones. A direct link is up by then, even if only the higher id dials.
SEARCH_SECONDS: Final = 3.0
#: The set must stay the same for this longer time if at least half of the members of the last view are missing. Then this peer itself was
#: probably disconnected or suspended, and will have its links again soon. Until then it must not train alone.
MINORITY_SECONDS: Final = 5.0


def state_of(proposal: Proposal) -> StateId:
    return StateId(proposal.samples_clock, proposal.finished_in)


class Views:
    """One peer's side of the agreement on the ring's members. Call `update` after each change of the records or links.

    Args:
        state: Returns the id of the training state of this peer.

    Attributes:
        view: None until the peers agree.
        target_round: The round in which the members of the view continue.
        target: The training state from which they continue.
        sources: The peers that have this state.
        is_current: Whether this peer has this state. Otherwise it must copy the state.
        is_assumed: Whether the view is that of `assume_all`. Set this to False when a link is lost or another peer makes a proposal.
    """

    def __init__(self, coordination: Coordination, state: Callable[[], StateId]) -> None:
        self.view: View | None = None
        self.is_current = self.is_assumed = False
        self.target = StateId()
        self.target_round = 0
        self.sources: list[int] = []
        self._coordination = coordination
        self._state = state
        self._links = RingLinks(coordination)
        self._agreed: View | None = None  # the valid view of the epoch that this peer proposed last
        self._is_copying = False
        self._summing_from: StateId | None = None  # the state before the current all-reduce
        # ids of the views for whose all-reduces this peer sent its current contribution
        self._contributed: set[int] = set()
        self._last: tuple[int, ...] = ()  # the members of the last view
        self._wanted: tuple[int, ...] = ()  # the members that this peer would propose now
        self._since = 0.0  # the time of the last change of `_wanted`, or of the last failed all-reduce
        self._has_failed = False  # the last all-reduce failed, so a new view is necessary

    # events

    def assume_all(self) -> None:
        """Begin with a view of all peers, without an agreement. This is for simulations, in which all peers train from the beginning."""
        self._last = self._wanted = tuple(range(self._coordination.members.num_slots))
        self.view = self._agreed = View(0, self._wanted)
        self.is_current = self.is_assumed = True

    def begin_round(self) -> None:
        """Handle the beginning of a round. An earlier contribution to the same round must have been dropped before."""
        self._contributed.clear()

    def begin_sum(self) -> View:
        view = self.view
        assert view is not None
        assert self.is_current
        self._summing_from = self._state()
        self._contributed.add(view.id)
        return view

    def sum_failed(self, now: float) -> None:
        """Handle an all-reduce that can't be finished.

        The contribution of this peer must be unchanged, so that the all-reduce can be repeated.
        """
        if not self.is_sum_broken:  # otherwise another member has already begun a later epoch
            self._has_failed, self._since = True, now
        self._summing_from = self.view = None
        self.is_assumed = False

    def begin_copy(self) -> list[int]:
        """Make no proposals until the copy is complete. Return the peers from which to copy; none if this peer only needs the round."""
        self._is_copying = True
        if self._state() == self.target:
            return []
        # Sorted by the distance from this peer, so that several peers copy from different ones.
        peer, num_slots = self._coordination.peer, self._coordination.members.num_slots
        return sorted(
            self._coordination.members.prefer_healthy(self.sources), key=lambda slot: (slot - peer) % num_slots
        )

    def state_is_whole(self) -> None:
        """Handle the end of a round or of a copy. After this, the training state of this peer must not change until the next all-reduce."""
        self._is_copying, self._summing_from = False, None

    # conclusions

    @property
    def is_sum_broken(self) -> bool:
        """Whether the current all-reduce can't finish, because a member without the result proposed another view."""
        before, view = self._summing_from, self._agreed
        if before is None or view is None:
            return False
        own = self._coordination.members.own.proposal
        proposals = [self._proposal(slot) for slot in view.members]
        return any(p[:2] != own[:2] and state_of(p) <= before for p in proposals)

    def contains_contribution(self) -> bool:
        """Return whether the target state already contains the contribution of this peer, which must then not be added again."""
        is_later = self.target.samples_clock > self._state().samples_clock
        return is_later and self.target.finished_in in self._contributed

    # the agreement

    def update(self, now: float) -> float | None:
        """Make a proposal if that is due, and update `view`. Return when to call this again at the latest. None: after the next change."""
        if self.is_assumed:
            return None
        coordination = self._coordination
        own = coordination.members.own
        if own.state not in (State.READY, State.TRAINING):
            self.view = None
            return None
        rings, hidden = self._possible_rings(), self._links.hidden(self._last)
        # Peers keep retrying the broken links of the larger rings, so that those left out can return.
        self._links.request([*rings, self._last], hidden, now)
        wanted = rings[-1]
        if wanted != self._wanted:
            self._wanted, self._since = wanted, now
        if self._is_copying or self._summing_from is not None:
            return None
        self.view = None
        if own.slot not in wanted:
            return None
        newest = max(member.proposal.epoch for member, _ in coordination.members.held.values())
        is_behind = newest > own.proposal.epoch
        if is_behind or self._has_failed or self._hash(wanted) != own.proposal.members:
            due = self._since + (
                MINORITY_SECONDS if self._is_minority() else SEARCH_SECONDS if hidden else SETTLE_SECONDS
            )
            if now < due:
                return due
            if (until := self._links.wait_until(wanted, now)) is not None:
                return until
            self._agreed, self._has_failed = None, False
            epoch = newest if is_behind else newest + 1
            clock, finished_in = self._state()
            proposal = Proposal(epoch, self._hash(wanted), clock, coordination.round, finished_in)
            coordination.propose(proposal, now)
        self._agree()
        return None

    def _agree(self) -> None:
        """Set `view` if all wanted peers have made the same proposal as this one."""
        own = self._coordination.members.own.proposal
        if self._agreed is None:
            proposals = {slot: self._proposal(slot) for slot in self._wanted}
            if any(p[:2] != own[:2] for p in proposals.values()):
                return
            states = {slot: state_of(p) for slot, p in proposals.items()}
            self.target = max(states.values())
            self.target_round = max(p.round for p in proposals.values())
            self.sources = [slot for slot, state in states.items() if state == self.target]
            self._agreed = View(own.epoch, self._wanted, int(digest_of(own.epoch, own.members), 16))
            self._last, self.is_current = self._wanted, False
            self._coordination.follow_ring(self._wanted)
        self.view = self._agreed
        if not self.is_current:
            self.is_current = (self._state(), self._coordination.round) == (self.target, self.target_round)

    def _is_minority(self) -> bool:
        """Return whether at least half of the last view, or else of all known peers, is missing. Peers that have left do not count."""
        members = self._coordination.members
        before = [slot for slot in self._last or members.held if not members.has_left(slot)]
        return len(before) > 1 and 2 * len(set(before).intersection(self._wanted)) <= len(before)

    def _possible_rings(self) -> list[tuple[int, ...]]:
        """Return the ring of all reachable peers, and then smaller ones that each omit one end of a broken link. The last one works."""
        coordination = self._coordination
        members, round = coordination.members, coordination.round
        ring = sorted(j for j in {coordination.peer, *coordination.connected()} if members.takes_part(j, round))
        rings = [tuple(ring)]
        while len(ring) > 1:
            pairs = zip(ring, ring[1:] + ring[:1], strict=True)
            apart = {slot for pair in pairs if members.is_broken(*pair) for slot in pair}
            if not apart:
                break
            ring.remove(max(apart, key=lambda i: (sum(members.is_broken(i, j) for j in ring), i)))
            rings.append(tuple(ring))
        return rings

    def _proposal(self, slot: int) -> Proposal:
        member = self._coordination.members.get(slot)
        return Proposal() if member is None else member.proposal

    def _hash(self, slots: tuple[int, ...]) -> int:
        """Return a hash of these peers and of the ids of their processes. So it also changes when a peer restarts."""
        members = [self._coordination.members.get(slot) for slot in slots]
        return int(digest_of(slots, [0 if member is None else member.process for member in members]), 16)
