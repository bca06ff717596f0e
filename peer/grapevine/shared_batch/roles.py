"""The role of one peer, with one step function for each, as in Raft.

    CANDIDATE --> FOLLOWER     a leader sends `Hello`, or the silent leader returns
    CANDIDATE --> LEADER       this peer begins to train first, or wins an election (election.py)
    FOLLOWER  --> CANDIDATE    the leader is silent or disconnected
    FOLLOWER  --> LEADER       the leader goes idle, and this is the first peer of the plan
    LEADER    --> FOLLOWER     this peer goes idle, or meets a leader that has made more steps

After a partition, two groups of peers can have a leader each. The group that has made fewer steps joins the other one.
"""

from enum import Enum, auto
from typing import Final

from grapevine.shared_batch.election import Election
from grapevine.shared_batch.ending import Ending
from grapevine.shared_batch.events import (
    Mailbox,
    Rested,
)
from grapevine.shared_batch.heartbeats import Heartbeats
from grapevine.shared_batch.leader import Leader
from grapevine.shared_batch.loop import LoopState
from grapevine.shared_batch.messages import (
    Beat,
    End,
    Gradient,
    Have,
    Hello,
    Join,
    Lost,
    Message,
    Origin,
    Plan,
    Probe,
    Refused,
    leader_id,
)
from grapevine.shared_batch.probing import Bursts
from grapevine.shared_batch.replica import CopyState, Membership, Replica
from grapevine.shared_batch.rules import Rules

#: How long a peer that begins to train waits for a leader with a lower id.
FIRST_LEADER_SECONDS: Final = 10.0
OTHER_RATIO: Final = (
    "the leader has a different value of --compress or --compress-ratio; use the same options on all peers"
)


class Role(Enum):
    CANDIDATE = auto()  # the peer has no leader
    FOLLOWER = auto()
    LEADER = auto()


class Roles:
    """Runs the state machine of a peer's role.

    Attributes:
        leader: The leader's id, or None for a candidate.
        leading: The `Leader` object, if this peer leads.
        term: The election term, which increases with each new leader.
    """

    def __init__(self, mailbox: Mailbox, rules: Rules, replica: Replica, ending: Ending, min_peers: int) -> None:
        self.leader: int | None = None
        self.leading: Leader | None = None
        self.term = 0
        self.heartbeats = Heartbeats(rules, replica)
        self.bursts = Bursts()
        self._mailbox = mailbox
        self._rules = rules
        self._replica = replica
        self._ending = ending
        self._min_peers = min_peers
        self._election = Election(mailbox.slot)
        self._rivals: set[int] = set()  # other leaders that this one has met, and that have not answered yet
        self._postponed: Hello | None = None  # of a leader that this one has met while its loop trained alone

    @property
    def role(self) -> Role:
        if self.leader is None:
            return Role.CANDIDATE
        return Role.LEADER if self.leader == self._mailbox.slot else Role.FOLLOWER

    # one step function for each role

    def step(self, peer: int, message: Message, now: float) -> None:
        """Update this peer's role in response to a message from another peer."""
        if peer == self.leader:
            self.heartbeats.restart(now)
        elif self.leading is not None:
            self.leading.roster.heard(peer, now)
        if peer == self.heartbeats.suspected:
            self.heartbeats.clear_suspicion()
            if self.role is Role.CANDIDATE:
                self._become_follower(peer, self.term, now)
        if isinstance(message, Lost) and message.term == self.term:
            self._election.add(peer, message.step)
        if self._ending.has_ended and isinstance(message, Hello | Join | End):
            return  # the sender gets `End`
        match self.role:
            case Role.CANDIDATE:
                self._step_candidate(peer, message, now)
            case Role.FOLLOWER:
                self._step_follower(peer, message, now)
            case Role.LEADER:
                self._step_leader(peer, message, now)

    def _step_candidate(self, peer: int, message: Message, now: float) -> None:
        match message:
            case Hello(term, leader) if leader == peer:
                self._become_follower(peer, term, now)
            case Lost(term) if term == self.term:
                self._count_votes(now)
            case Join():
                self._greet(peer)
            case End() if self._may_end(peer):
                self._ending.accept(message, None)

    def _step_follower(self, peer: int, message: Message, now: float) -> None:
        assert self.leader is not None
        match message:
            case Hello(term, leader, step) if leader == peer:
                # Otherwise the two leaders decide which group joins the other one.
                if (term, -peer) > (self.term, -self.leader) and step + 1 >= self._replica.step:
                    self._become_follower(peer, term, now)
            case Hello(term, leader) if peer == self.leader and leader in self._mailbox.links:
                self._become_follower(leader, term, now)
            case Hello(_, leader) if peer == self.leader and leader in (-1, self._mailbox.slot):
                self._become_candidate(now)
            case Join():  # the sender has missed that this peer has resigned
                self._greet(peer)
            case End() if self._may_end(peer):
                self._ending.accept(message, self.leader)

    def _step_leader(self, peer: int, message: Message, now: float) -> None:
        leading = self.leading
        assert leading is not None
        match message:
            case Hello(_, leader) if leader == peer:
                self._meet_rival(leading, message, now)
            case Join() if message.ratio != self._rules.ratio:
                self._mailbox.send(peer, Refused(OTHER_RATIO))
            case Join():
                leading.join(peer, message, now)
            case Beat():
                leading.beat(peer, message, now)
            case Probe():
                leading.probe(peer, message, now)
            case Gradient():
                leading.add(peer, message, now)
            case Have():
                leading.have(peer, message, now)
            case End(donor) if self._rules.stragglers == "wait" and leading.roster.goes_on_without(donor):
                leading.release(donor, self._mailbox.links, now)
            case End():
                self._mailbox.broadcast(message)
                self._ending.accept(message, self.leader)

    def _may_end(self, peer: int) -> bool:
        """Return whether the `End` of this peer counts. A script that participates only accepts that of its leader."""
        return self._rules.stragglers != "wait" or not self._replica.is_member or peer == self.leader

    # time

    def tick(self, now: float) -> None:
        match self.role:
            case Role.CANDIDATE if _is_due(self._election.next_at, now):
                self._election.repeat(self._members())
                self._campaign(now)
            case Role.FOLLOWER if not self._ending.has_ended:
                assert self.leader is not None
                if _is_due(self.heartbeats.beat_at, now):
                    self.heartbeats.sent(now)
                    if self.heartbeats.is_working:
                        self.send(Beat(self._replica.is_held), now)
                if _is_due(self.heartbeats.silent_at, now):
                    self._election.ignore(self.leader)
                    self.heartbeats.suspect(self.leader)
                    self._become_candidate(now)
            case Role.LEADER:
                assert self.leading is not None
                self.leading.tick(now)

    def next_at(self) -> float | None:
        match self.role:
            case Role.CANDIDATE:
                return self._election.next_at
            case Role.FOLLOWER:
                times = () if self._ending.has_ended else (self.heartbeats.silent_at, self.heartbeats.beat_at)
                return min((time for time in times if time is not None), default=None)
            case Role.LEADER:
                assert self.leading is not None
                return self.leading.next_at()

    # other events

    def start_with(self, min_peers: int) -> None:
        self._min_peers = min_peers
        if self.leading is not None:
            self.leading.start_with(min_peers)

    def begin(self, now: float) -> None:
        """Called when the loop is ready."""
        if self.role is not Role.CANDIDATE:
            self.join(now)
        elif all(slot > self._mailbox.slot for slot in self._mailbox.links):
            self._become_leader(now)
        else:
            self._election.wait_until(now + FIRST_LEADER_SECONDS)

    def come_back(self, step: int, now: float) -> None:
        """Called when the loop has reached this step, in case it has trained alone."""
        if self.leading is None or not self.leading.is_away:
            return
        self.leading.come_back(step - self._replica.loop.next_step)
        self._replica.jump_to(self.leading.origin)
        hello, self._postponed = self._postponed, None
        if hello is not None and not self._ending.has_ended:
            self._meet_rival(self.leading, hello, now)

    def link_up(self, peer: int) -> None:
        if self.leading is not None:
            self.leading.roster.resting.add({peer})  # it may have gone idle under another leader
        self._greet(peer)

    def link_down(self, peer: int, now: float) -> None:
        if self._postponed is not None and self._postponed.leader == peer:
            self._postponed = None
        if self.leading is not None:
            self.leading.leave(peer, now)
            self._forget_rival(self.leading, peer, now)
        elif peer == self.leader:
            self._become_candidate(now)

    def change_team(self, plan: Plan, now: float) -> None:
        """Go idle if the plan does not contain this peer. If the leader goes idle, the first peer of the plan takes over."""
        slot = self._mailbox.slot
        if slot in plan.resting:
            self._replica.rest()
            self._mailbox.emit(Rested(plan.too_far.get(slot, 0.0)))
        if self.leader not in plan.resting:
            return
        self.leader, self.leading = min(plan.parts), None
        if self.leader == slot:
            self._become_leader(now)
        elif self.leader not in self._mailbox.links:
            self._become_candidate(now)

    # messages of this peer

    def send(self, message: Message, now: float) -> None:
        """Send a message to the leader, if there is one."""
        if self.role is Role.LEADER:
            self._step_leader(self._mailbox.slot, message, now)
        elif self.leader is not None:
            self._mailbox.send(self.leader, message)

    def send_end(self, now: float) -> None:
        self.send(End(self._mailbox.slot, self.leader, self._replica.loop.next_step), now)

    def join(self, now: float) -> None:
        """Ask the leader to let this peer participate, unless it is copying a state, is idle or has ended."""
        replica, ending = self._replica, self._ending
        if replica.copy is CopyState.FETCHING or replica.membership is Membership.RESTING:
            return
        if ending.has_ended or self._mailbox.slot in ending.complete:
            return
        if ending.is_donor:  # the loop has ended, and the last leader was lost before it had announced that
            self.send_end(now)
            return
        self.heartbeats.restart(now)
        join = replica.loop.join._replace(origin=replica.origin, waits=replica.needs_hold)
        for probe in () if self.role is Role.LEADER else self.bursts.take(join):
            self.send(probe, now)
        self.send(join, now)

    def _greet(self, peer: int) -> None:
        self._mailbox.send(
            peer, Hello(self.term, -1 if self.leader is None else self.leader, max(self._replica.step, 0))
        )

    # transitions

    def _become_candidate(self, now: float) -> None:
        self.leader = None
        self._replica.wake()
        if self._ending.has_ended:
            return  # the leader leaves at the end, and a member still has the final model
        self._replica.leave()
        if self._replica.loop.has_begun:
            self._campaign(now)

    def _become_follower(self, leader: int, term: int, now: float) -> None:
        self.leader, self.leading, self.term = leader, None, term
        self.heartbeats.restart(now)
        self.bursts.repeat()
        self._replica.leave()
        self._replica.sums.forget()
        self._election.end()
        if self._replica.loop.has_begun:
            self.join(now)

    def _become_leader(self, now: float) -> None:
        slot, replica = self._mailbox.slot, self._replica
        self.term, self.leader = self.term + 1, slot
        replica.sums.forget()
        self._election.end()
        origin = replica.origin
        if origin is None:
            origin = Origin(0, self.term, leader_id(slot, now))
            replica.jump_to(origin)
        min_peers = self._min_peers if replica.plan is None else 1  # the lost leader will not join
        can_donate = replica.loop.state is not LoopState.WAITING
        self.leading = Leader(slot, self.term, origin, now, min_peers, rules=self._rules, can_donate=can_donate)
        if replica.plan is not None:
            expected = self._members() - self._ending.complete - {self.heartbeats.suspected}
            self.leading.inherit(replica.plan, self._mailbox.links, expected)
        self._mailbox.broadcast(Hello(self.term, slot, origin.step))
        self.join(now)

    # elections

    def _members(self) -> set[int]:
        """Return the other peers that train with this one, as far as this peer is connected to them."""
        links, plan = self._mailbox.links, self._replica.plan
        return links if plan is None else links & plan.parts.keys()

    def _campaign(self, now: float) -> None:
        for peer, lost in self._election.report(self._members(), self._replica.step, self.term, now):
            self._mailbox.send(peer, lost)
        self._count_votes(now)

    def _count_votes(self, now: float) -> None:
        if self._replica.copy is not CopyState.FETCHING and self._election.is_won(self._members()):
            self._become_leader(now)

    # two leaders

    def _meet_rival(self, leading: Leader, hello: Hello, now: float) -> None:
        if leading.is_away:
            self._postponed = hello  # the local step count is unknown until the next gradient
        elif leading.has_resigned or not self._stays_leader(leading, hello, now):
            self._rivals.clear()
            self._mailbox.broadcast(hello._replace(is_answer=False))
            self._become_follower(hello.leader, hello.term, now)

    def _stays_leader(self, leading: Leader, hello: Hello, now: float) -> bool:
        """Return whether this peer still leads, after it has met another leader.

        The one with more steps wins. Messages take time, so both pause until they have exchanged their step counts.
        """
        slot, step, peer = self._mailbox.slot, leading.origin.step, hello.leader
        if peer not in self._rivals or not hello.is_answer:
            self._mailbox.send(peer, Hello(self.term, slot, step, is_answer=True))
        if not hello.is_answer:
            self._rivals.add(peer)
            leading.pause(now)
            return True
        if (step, -slot) < (hello.step, -peer):
            return False
        self.term = max(self.term, hello.term) + 1
        leading.history.begin_term(self.term)
        self._mailbox.broadcast(Hello(self.term, slot, step))
        self._forget_rival(leading, peer, now)
        return True

    def _forget_rival(self, leading: Leader, peer: int, now: float) -> None:
        self._rivals.discard(peer)
        if not self._rivals:
            leading.resume(now)


def _is_due(time: float | None, now: float) -> bool:
    return time is not None and now >= time
