"""Tests the control protocol, which decides for which peers a peer waits and when its round ends.

The tests use no network. They deliver the messages between the peers, in any order that is possible in a network.
"""

import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine.gossip.core.coordination import Coordination, Sender, Status
from grapevine.gossip.round_closing.policies import CloseReason, ClosingPolicy, Deadline, OwnBatch, make_closing
from grapevine.members.records import Closed, Member, State, Tally
from grapevine_topology import FixedSchedule, RandomGraphSchedule, Schedule, build
from tests.gossip import CLOSINGS

Message = Closed | Sequence[Member]


@dataclass
class Cluster:
    """Several peers with the control protocol. The tests deliver the messages between them.

    closing: the name of the closing policy, which decides when a round ends.
    links: for each connection and direction, the messages that were sent but not delivered yet, in the order of sending.
    all_train: whether all peers train from the beginning. Otherwise, a test must start their training.
    processes: how many processes were started so far, including restarted peers."""

    schedule: Schedule
    closing: str = "barrier"
    all_train: bool = True
    peers: list[Coordination] = field(default_factory=list)
    links: dict[tuple[int, int], deque[Message]] = field(default_factory=dict)
    processes: int = 0

    def __post_init__(self) -> None:
        for i in range(self.schedule.num_peers):
            self.peers.append(self._process(i))
        for round in (0, 10**6):
            for i, j in self.schedule.control_graph(round).edges:
                self.link(i, j)
        self.deliver()
        for peer in self.peers:
            peer.open(0.0)

    def _process(self, i: int) -> Coordination:
        self.processes += 1
        process = coordination(
            i,
            self.schedule,
            make_closing(self.closing),
            QueueSender(self, i),
            process=self.processes,
            all_train=self.all_train,
        )
        if not self.all_train:
            process.announce(State.STARTING, 0.0, address=f"machine-{self.processes}")
        return process

    def restart(self, i: int) -> Coordination:
        """Replace peer i by a new process, which has no connections yet."""
        self.peers[i] = self._process(i)
        return self.peers[i]

    def link(self, i: int, j: int) -> None:
        for sender, receiver in ((i, j), (j, i)):
            self.links.setdefault((sender, receiver), deque())
        for sender, receiver in ((i, j), (j, i)):
            self.peers[sender].link_up(receiver, self.peers[receiver].members.own.process, 0.0)

    def cut(self, i: int, j: int) -> None:
        for sender, receiver in ((i, j), (j, i)):
            if self.links.pop((sender, receiver), None) is not None:
                self.peers[sender].link_down(receiver, 1.0)

    def kill(self, i: int) -> None:
        others = list(self.peers[i].links)
        for j in others:
            self.links.pop((i, j), None)
            self.links.pop((j, i), None)
        for j in others:
            self.peers[j].link_down(i, 1.0)

    def deliver(self, generator: random.Random | None = None, most: int = 10**6) -> None:
        """Deliver at most `most` messages.

        generator: chooses the connection from which the next message comes. None: always the first connection that has one."""
        for _ in range(most):
            full = [link for link, messages in self.links.items() if messages]
            if not full:
                return
            sender, receiver = generator.choice(full) if generator else full[0]
            message = self.links[sender, receiver].popleft()
            if isinstance(message, Closed):
                self.peers[receiver].receive_closed(sender, message, now=1.0)
            else:
                self.peers[receiver].receive_members(sender, message, now=1.0)

    def closes_a_barrier(self, peers: list[int]) -> bool:
        """Let these peers finish their batches. Return whether all of them can then end the round."""
        for i in peers:
            self.peers[i].decide(True, 1.0)
        self.deliver()
        return all(self.peers[i].decide(True, 1.0)[0] is CloseReason.BARRIER for i in peers)

    def next_round(self, peers: list[int]) -> None:
        for i in peers:
            self.peers[i].round += 1
            self.peers[i].open(float(self.peers[i].round))


@dataclass
class QueueSender:
    """Sends the control messages of one peer: appends them to the queues in `Cluster.links`."""

    cluster: Cluster
    peer: int

    def send_tally(self, peer: int, tally: Tally) -> bool:
        return False

    def send_closed(self, peer: int, *closed: Closed) -> bool:
        return all(self._send(peer, each) for each in closed)

    def send_members(self, peer: int, members: Sequence[Member], *, at_once: bool) -> bool:
        return self._send(peer, members)

    def _send(self, peer: int, message: Message) -> bool:
        queue = self.cluster.links.get((self.peer, peer))
        if queue is not None:
            queue.append(message)
        return queue is not None


class NullSender:
    """The `Sender` of a peer without connections. It can't send any message."""

    def send_tally(self, peer: int, tally: Tally) -> bool:
        return False

    def send_closed(self, peer: int, *closed: Closed) -> bool:
        return False

    def send_members(self, peer: int, members: Sequence[Member], *, at_once: bool) -> bool:
        return False


def coordination(
    peer: int, schedule: Schedule, closing: ClosingPolicy, sender: Sender | None = None, **options: Any
) -> Coordination:
    """Return the control protocol of one peer. Without a sender, its messages are dropped."""
    settings = {"payload_means_closed": False, "round_timeout": 300.0, "all_train": True, **options}
    return Coordination(peer, schedule, closing, sender or NullSender(), **settings)


def ring(n: int) -> FixedSchedule:
    return FixedSchedule(build("ring", n))


def test_a_barrier_closes_only_when_all_peers_have_finished() -> None:
    cluster = Cluster(ring(6))
    for i in range(5):
        assert cluster.peers[i].decide(True, 1.0)[0] is None
    cluster.deliver()
    assert all(cluster.peers[i].decide(True, 1.0)[0] is None for i in range(5)), "peer 5 has not finished its batch"
    assert cluster.peers[5].decide(True, 1.0)[0] is CloseReason.BARRIER
    cluster.deliver()
    assert all(cluster.peers[i].decide(True, 1.0)[0] is CloseReason.BARRIER for i in range(5))


def test_a_peer_that_has_announced_its_exit_has_ended_and_is_not_lost() -> None:
    cluster = Cluster(ring(4))
    assert not cluster.peers[0].departure(range(4))
    cluster.peers[1].announce(State.DRAINING, 1.0)
    cluster.deliver()
    for killed, departure in ((1, "ended"), (3, "lost")):
        cluster.kill(killed)
        cluster.deliver()
        assert cluster.peers[0].departure(range(4)) == departure


def test_no_peer_waits_for_a_killed_one_although_only_its_neighbors_lost_a_link() -> None:
    cluster = Cluster(ring(8))
    cluster.kill(4)
    cluster.deliver()
    rest = [i for i in range(8) if i != 4]
    assert all(cluster.peers[i].status(4) is Status.SUSPECT for i in rest)
    assert cluster.closes_a_barrier(rest)


@pytest.mark.slow
@settings(deadline=None, max_examples=40)
@given(st.randoms(use_true_random=False), st.booleans(), st.sets(st.integers(0, 11)))
def test_in_any_order_of_messages_a_dead_peer_becomes_a_suspect_on_all_peers(
    generator: random.Random, has_closed: bool, suspecting_peers: set[int]
) -> None:
    """Peer 5 of 12 dies. Only its neighbours detect the broken connections, but all peers must stop waiting for it (it is a suspect).

    has_closed: peer 5 has closed the round just before it died. Only some peers may have received its message about this.
    suspecting_peers: these peers have stopped waiting for peer 5 already before, because it missed a deadline."""
    cluster = Cluster(FixedSchedule(build("torus", 12)))
    if has_closed:
        cluster.peers[5].decide(True, 1.0)
        cluster.deliver(generator, most=generator.randrange(30))
    for i in suspecting_peers:
        cluster.peers[i].mark_timed_out(5)
    cluster.kill(5)
    cluster.deliver(generator)
    assert all(cluster.peers[i].status(5) is Status.SUSPECT for i in range(12) if i != 5)


def test_distant_peers_do_not_wait_for_a_peer_that_was_a_suspect_before_its_links_were_lost() -> None:
    """Peer 4 is disconnected. First it misses a deadline, and only its neighbours stop waiting for it. They send no message about this.
    Much later, its connections count as broken. Then the distant peers must stop waiting for it, too."""
    cluster = Cluster(ring(8))
    for i in (3, 5):
        assert cluster.peers[i].mark_timed_out(4)
    cluster.deliver()
    assert cluster.peers[0].status(4) is Status.ALIVE, "only its neighbours suspect it"
    for j in (3, 5):
        cluster.links.pop((4, j), None)
        cluster.links.pop((j, 4), None)
        assert not cluster.peers[j].link_down(4, 1.0), "the peer was a suspect already"
    cluster.deliver()
    rest = [i for i in range(8) if i != 4]
    assert cluster.closes_a_barrier(rest)


def test_a_barrier_reports_the_first_peer_and_the_last_one() -> None:
    cluster = Cluster(ring(4))
    for done in (2, 0, 3, 1):
        cluster.peers[done].decide(True, 1.0)
        cluster.deliver()
    assert not cluster.peers[1].is_open, "it finished last, and did not wait"
    assert (cluster.peers[1].closed_by, cluster.peers[1].waited_for) == (2, ())
    for i in (0, 2, 3):
        assert cluster.peers[i].decide(True, 2.0)[0] is CloseReason.BARRIER
        assert (cluster.peers[i].closed_by, cluster.peers[i].waited_for) == (2, (1,))


class RecordingSender(NullSender):
    """Stores the CLOSED messages of a peer instead of sending them."""

    def __init__(self) -> None:
        self.closed: list[tuple[int, Closed]] = []

    def send_closed(self, peer: int, *closed: Closed) -> bool:
        self.closed += [(peer, each) for each in closed]
        return True


def test_peers_forward_all_closed_messages_only_if_the_policy_needs_them() -> None:
    """Peer 0 of a ring receives CLOSED messages: another peer has closed a round. With `first`, it forwards only the first one of each
    round. With `barrier`, it forwards each message once. It never forwards a message with an impossible round, here 2**40."""
    messages = [Closed(3, 2**40), Closed(1, 0), Closed(2, 0), Closed(2, 0), Closed(2, 1)]
    for closing, forwarded in (("first", [Closed(1, 0), Closed(2, 1)]), ("barrier", messages[1:3] + messages[4:])):
        sender = RecordingSender()
        peer = coordination(0, ring(5), make_closing(closing), sender)
        for message in messages:
            peer.receive_closed(1, message, 1.0)
        assert sender.closed == [(4, message) for message in forwarded]


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.lists(st.tuples(st.integers(1, 5), st.integers(0, 8), st.sampled_from(["closed", "missed", "round", "left"])))
)
def test_the_awaited_peers_are_up_to_date_after_each_event(events: list[tuple[int, int, str]]) -> None:
    peer = coordination(0, FixedSchedule(build("complete", 6)), make_closing("barrier"))
    for j in range(1, 6):
        peer.link_up(j, 0, 0.0)
    for j, round, kind in events:
        if kind == "closed":
            peer.receive_closed(j, Closed(j, round), 1.0)
        elif kind == "missed":
            peer.mark_timed_out(j)
        elif kind == "round":
            peer.round += 1
        else:
            peer.receive_members(j, [Member(j, version=round, state=State.DRAINING, round=round)], 1.0)
        silent = peer.silent()
        assert peer.waits() == bool(silent)
        assert silent == {
            i
            for i in range(1, 6)
            if peer.members.takes_part(i, peer.round)
            and i not in peer.suspects
            and not peer.closed.has_closed(i, peer.round)
        }


def test_a_lost_peer_is_reported_as_the_awaited_one() -> None:
    cluster = Cluster(ring(4))
    for i in range(3):
        assert cluster.peers[i].decide(True, 1.0)[0] is None
    cluster.deliver()
    cluster.kill(3)
    cluster.deliver()
    for i in range(3):
        assert cluster.peers[i].decide(True, 2.0)[0] is CloseReason.BARRIER
        assert cluster.peers[i].waited_for == (3,)


def test_after_a_time_out_the_silent_peers_are_reported_as_awaited() -> None:
    cluster = Cluster(ring(4))
    cluster.peers[1].decide(True, 1.0)
    cluster.deliver()
    assert cluster.peers[0].decide(True, 1.0)[0] is None
    assert cluster.peers[0].decide(True, 301.0)[0] is CloseReason.TIMEOUT
    assert cluster.peers[0].closed_by == 1
    assert cluster.peers[0].waited_for == (2, 3)


def test_without_a_barrier_no_peer_waits() -> None:
    cluster = Cluster(ring(4), "first")
    for round in range(3):
        assert cluster.peers[2].decide(True, 1.0)[0] is CloseReason.QUOTA
        cluster.deliver()
        for peer in cluster.peers:
            if peer.peer != 2:
                assert peer.decide(False, 1.0)[0] is CloseReason.PEER_CLOSED
            assert (peer.closed_by, peer.waited_for) == (2, ()), round
        cluster.next_round([0, 1, 2, 3])


def test_after_one_broken_link_no_peer_is_lost() -> None:
    """The connection between peers 2 and 3 of a ring breaks. Messages still reach all peers the other way round."""
    cluster = Cluster(ring(6))
    cluster.cut(2, 3)
    cluster.deliver()
    assert cluster.peers[4].status(3) is Status.ALIVE
    for peer in cluster.peers:
        peer.decide(True, 1.0)
    cluster.deliver()
    assert all(peer.decide(True, 1.0)[0] is CloseReason.BARRIER for peer in cluster.peers)
    for i in (0, 1, 2, 4, 5):
        assert cluster.peers[i].status(3) is Status.ALIVE


def test_peers_do_not_wait_for_unreachable_peers_without_a_broken_link_to_their_part() -> None:
    """Two broken connections divide a ring of 8 peers into two halves. Peers 5 and 6 never had a connection to the other half, so no peer
    there can report a broken one. The other half must stop waiting for them anyway."""
    cluster = Cluster(ring(8))
    cluster.cut(0, 7)
    cluster.cut(3, 4)
    cluster.deliver()
    for half in ([0, 1, 2, 3], [4, 5, 6, 7]):
        assert cluster.closes_a_barrier(half)
        cluster.next_round(half)
    cluster.link(0, 7)
    cluster.deliver()
    assert cluster.peers[1].decide(True, 1.0)[0] is None
    for i in range(8):
        if i != 5:
            cluster.peers[i].decide(True, 1.0)
    cluster.deliver()
    assert cluster.peers[1].decide(True, 1.0)[0] is None, "after the repair, the peers wait for peer 5 again"
    cluster.peers[5].decide(True, 1.0)
    cluster.deliver()
    assert all(peer.decide(True, 1.0)[0] is CloseReason.BARRIER for peer in cluster.peers)


@pytest.mark.parametrize("n", [4, 6, 9])
def test_peers_do_not_wait_for_peers_beyond_two_successive_broken_links(n: int) -> None:
    """When one connection of a ring breaks, all peers can still reach each other the other way round. When a second one breaks, the ring
    has two parts, and they must not wait for each other."""
    cluster = Cluster(ring(n))

    def play(rounds: int) -> None:
        for _ in range(rounds):
            for peer in cluster.peers:
                peer.decide(True, 1.0)
            cluster.deliver()
            assert all(peer.decide(True, 1.0)[0] is CloseReason.BARRIER for peer in cluster.peers)
            cluster.next_round(list(range(n)))

    cluster.cut(0, 1)
    cluster.deliver()
    play(3)
    assert cluster.peers[0].status(1) is cluster.peers[1].status(0) is Status.ALIVE
    cluster.cut(n // 2, n // 2 + 1)
    cluster.deliver()
    play(3)
    other_part = set(range(1, n // 2 + 1))
    for i, peer in enumerate(cluster.peers):
        assert peer.silent() == (other_part if i in other_part else set(range(n)) - other_part) - {i}
    cluster.link(0, 1)
    cluster.deliver()
    play(2)
    assert all(peer.silent() == set(range(n)) - {i} for i, peer in enumerate(cluster.peers)), (
        "the graph is connected again"
    )


@pytest.mark.parametrize("n", [6, 8])
def test_peers_do_not_wait_for_peers_behind_two_that_have_left(n: int) -> None:
    """Two peers leave a ring. The peers between them form two parts without a connection, and must not wait for each other."""
    cluster = Cluster(ring(n))
    stopped = (0, n // 2)
    for i in stopped:
        cluster.peers[i].announce(State.DRAINING, 1.0)
    cluster.deliver()
    for i in stopped:
        cluster.kill(i)
    cluster.deliver()
    rest = [i for i in range(n) if i not in stopped]
    for _ in range(3):
        assert cluster.closes_a_barrier(rest)
        cluster.next_round(rest)


def test_a_broken_link_and_a_leaving_peer_divide_a_ring() -> None:
    cluster = Cluster(ring(8))
    cluster.cut(0, 7)
    cluster.deliver()
    for peer in cluster.peers:
        peer.decide(True, 1.0)
    cluster.deliver()
    assert all(peer.decide(True, 1.0)[0] is CloseReason.BARRIER for peer in cluster.peers)
    cluster.next_round(list(range(8)))
    cluster.peers[4].announce(State.DRAINING, 1.0)
    cluster.deliver()
    cluster.kill(4)
    cluster.deliver()
    rest = [i for i in range(8) if i != 4]
    assert cluster.closes_a_barrier(rest)


@pytest.mark.slow
@settings(deadline=None, max_examples=25)
@given(st.integers(0, 10**6), st.sampled_from([(8, 2), (10, 3)]), st.integers(5, 1000))
def test_a_barrier_never_stalls_while_the_graph_changes_and_a_peer_dies(
    seed: int, shape: tuple[int, int], killed_at: int
) -> None:
    """Peers forward messages along a graph that changes from round to round. A message about a round always uses the graph of that round,
    so it also reaches peers that are still in the previous round.

    A message of the dead peer may arrive after the report that it is lost. The peer must not count as alive again because of this message.
    """
    n, degree = shape
    generator, schedule = (
        random.Random(seed),
        RandomGraphSchedule("random-regular", n, every=1, seed=seed, degree=degree),
    )
    cluster, last_round = Cluster(schedule), 12
    for round in range(last_round + 1):
        for i in range(n):
            for j in schedule.links(round, i):
                if (i, j) not in cluster.links:
                    cluster.link(i, j)
    living, step = list(range(n)), 0
    while any(cluster.peers[i].round < last_round for i in living):
        step += 1
        if step == killed_at:
            cluster.kill(living.pop(generator.randrange(n)))
        if any(cluster.links.values()) and generator.random() < 0.85:
            cluster.deliver(generator, most=1)
            continue
        before = [cluster.peers[i].round for i in living]
        for i in generator.sample(living, len(living)):
            if cluster.peers[i].round < last_round and cluster.peers[i].decide(True, 1.0)[0] is not None:
                cluster.next_round([i])
        has_progress = any(cluster.links.values()) or before != [cluster.peers[i].round for i in living]
        assert has_progress, "the cluster is blocked"


@pytest.mark.slow
@settings(deadline=None, max_examples=40)
@given(st.integers(0, 10**6), st.integers(5, 100), st.integers(20, 200), st.integers(0, 40))
def test_peers_do_not_wait_for_the_other_part_after_a_leaving_peer_has_exited(
    seed: int, cut_at: int, left_after: int, gone_after: int
) -> None:
    """In a ring of 8, the connection between peers 0 and 7 breaks, and then peer 4 leaves. Until its process ends, peer 4 still forwards
    messages between the two parts. After that, they must not wait for each other."""
    generator, cluster, living = random.Random(seed), Cluster(ring(8)), list(range(8))
    leaves_at = cut_at + left_after
    for step in range(leaves_at + gone_after + 600):
        if step == cut_at:
            cluster.cut(0, 7)
        if step == leaves_at:
            cluster.peers[4].announce(State.DRAINING, 1.0)
            living.remove(4)
        if step == leaves_at + gone_after:
            cluster.kill(4)
        if any(cluster.links.values()) and generator.random() < 0.85:
            cluster.deliver(generator, most=1)
            continue
        for i in generator.sample(living, len(living)):
            if cluster.peers[i].decide(True, 1.0)[0] is not None:
                cluster.next_round([i])
    cluster.deliver()
    for side, other in (({0, 1, 2, 3}, {5, 6, 7}), ({5, 6, 7}, {0, 1, 2, 3})):
        assert all(not cluster.peers[i].silent() & other for i in side)


def test_a_record_from_a_later_round_ends_suspicion() -> None:
    """A suspect is a peer that missed a deadline, so others do not wait for it. A slow peer sends no CLOSED messages, because faster peers
    close each round first. So the round number in its record must end the suspicion."""
    peer = Cluster(ring(6), "first").peers[0]
    peer.receive_closed(1, Closed(3, 4), 1.0)
    peer.mark_timed_out(3)
    for round, status in ((5, Status.SUSPECT), (6, Status.ALIVE)):
        peer.receive_members(1, [Member(3, version=round, state=State.TRAINING, round=round)], 1.0)
        assert peer.status(3) is status


def test_a_peer_sends_no_message_about_a_suspect() -> None:
    cluster = Cluster(ring(8))
    cluster.peers[3].mark_timed_out(4)
    assert not any(cluster.links.values())
    assert cluster.peers[3].status(4) is Status.SUSPECT


def test_a_lost_suspect_is_not_reported_as_the_awaited_peer() -> None:
    cluster = Cluster(ring(8))
    peer = cluster.peers[0]
    peer.mark_timed_out(5)
    peer.decide(True, 1.0)
    for other in (1, 2, 4, 6, 7, 3):
        peer.receive_closed(1, Closed(other, 0), 1.0)
    cluster.kill(5)
    cluster.deliver()
    assert peer.decide(True, 1.0)[0] is CloseReason.BARRIER
    assert peer.waited_for == (3,)


def test_messages_of_other_peers_about_this_peer_are_ignored() -> None:
    cluster = Cluster(ring(5))
    peer = cluster.peers[0]
    assert peer.receive_closed(1, Closed(0, 3), now=1.0) == "own"
    assert peer.receive_members(1, [Member(0, version=9, state=State.DRAINING)], now=1.0) == []
    assert not any(cluster.links.values()), "no message is forwarded"
    assert peer.members.own.state is State.TRAINING


def test_a_peer_that_was_disconnected_for_long_catches_up() -> None:
    """A peer accepts a CLOSED message only if its round is not too far ahead. So the others must send their messages again until the peer
    has caught up."""
    n, num_rounds = 4, 200
    cluster = Cluster(ring(n))
    cluster.cut(3, 0)
    cluster.cut(3, 2)
    rest = [0, 1, 2]
    for _ in range(num_rounds):
        for i in rest:
            cluster.peers[i].decide(True, 1.0)
        cluster.deliver()
        assert all(cluster.peers[i].decide(True, 1.0)[0] is not None for i in rest)
        cluster.next_round(rest)
    cluster.link(3, 0)
    cluster.link(3, 2)
    computed = 0
    while cluster.peers[3].round < num_rounds:
        cluster.deliver()
        if cluster.peers[3].decide(False, 1.0)[0] is None:  # the peer has received no message that closes this round
            computed += 1
            assert computed <= 2 + num_rounds // 16
            assert cluster.peers[3].decide(True, 1.0)[0] in (None, CloseReason.BARRIER)
            cluster.deliver()
            assert cluster.peers[3].decide(True, 1.0)[0] is not None
        cluster.next_round([3])
    for i in range(n):
        cluster.peers[i].decide(True, 1.0)
    cluster.deliver()
    assert all(peer.decide(True, 1.0)[0] is CloseReason.BARRIER for peer in cluster.peers)


@pytest.mark.parametrize("closing", CLOSINGS)
def test_a_round_ends_under_every_policy_if_the_others_are_far_ahead(closing: str) -> None:
    cluster = Cluster(ring(4), closing)
    peer = cluster.peers[0]
    assert peer.decide(False, 1.0)[0] is None
    peer.receive_closed(1, Closed(1, 5), now=1.0)
    reason = peer.decide(False, 1.0)[0]
    assert reason in ({CloseReason.QUORUM} if closing == "quorum" else {CloseReason.PEER_CLOSED})


def test_only_new_messages_about_the_current_round_change_the_adaptive_time_out() -> None:
    policy = Deadline(None, warm_up=1)
    schedule = ring(4)
    peer = coordination(0, schedule, policy)
    peer.round = 5
    peer.receive_closed(1, Closed(1, 5), now=0.5)
    assert policy.timeout() is None, "without an open round, there is no time to measure"
    peer.open(1.0)
    for origin, round in ((1, 5), (2, 4), (2, 6), (3, 10**6)):
        peer.receive_closed(1, Closed(origin, round), now=50.0)
    assert policy.timeout() is None
    peer.receive_closed(1, Closed(3, 5), now=4.0)
    assert policy.timeout() is None, "peer 3 has already sent a much later round"
    peer.receive_closed(3, Closed(1, 5), now=4.0)
    assert policy.timeout() is None
    fresh = coordination(0, schedule, policy)
    fresh.open(1.0)
    fresh.receive_closed(1, Closed(1, 0), now=4.0)
    assert policy.timeout() == pytest.approx(3.0 + 4 * 0.15)


def test_without_rounds_a_suspect_gets_another_exchange_after_increasing_pauses() -> None:
    schedule = FixedSchedule(build("ring", 3))
    peer = coordination(0, schedule, OwnBatch())
    peer.link_up(1, 0, 0.0)
    peer.open(0.0)
    now, pauses = 0.0, []
    for _ in range(9):
        peer.mark_timed_out(1)
        peer.mark_timed_out(2)  # without a link, no exchange is possible
        suspected_at = now
        while not peer.is_alive(1):
            peer.decide(False, now)
            now += 0.25
        pauses.append(now - suspected_at)
    assert [round(seconds) for seconds in pauses] == [1, 2, 4, 8, 16, 32, 60, 60, 60]
    assert not peer.is_alive(2)
    peer.receive_payload(1, 5, now)
    peer.mark_timed_out(1)
    peer.decide(False, now)
    peer.decide(False, now + 1.0)
    assert peer.is_alive(1), "after a payload from the peer, the pauses start again at 1 s"


def test_a_new_link_resets_the_pause_of_a_suspect() -> None:
    """After each time-out, the peer waits longer before it tries the next exchange with a suspect. After a new connection, this pause must
    be short again, because the old connection caused the time-outs."""
    schedule = FixedSchedule(build("ring", 3))
    peer = coordination(0, schedule, OwnBatch())
    peer.link_up(1, 0, 0.0)
    peer.open(0.0)
    for now in (0.0, 1.0, 1.0, 3.0, 3.0):  # pauses of 1 s and 2 s, and then a pause of 4 s begins
        peer.mark_timed_out(1)
        peer.decide(False, now)
    peer.link_down(1, 50.0)
    peer.link_up(1, 0, 0.0)
    peer.mark_timed_out(1)
    peer.decide(False, 50.0)
    assert not peer.is_alive(1), "the old pause has ended, but not the new one"
    peer.decide(False, 51.0)
    assert peer.is_alive(1)


def test_with_rounds_a_peer_stays_a_suspect_until_its_next_message() -> None:
    cluster = Cluster(ring(3))
    cluster.peers[0].mark_timed_out(1)
    for now in (1.0, 100.0, 200.0):
        cluster.peers[0].decide(False, now)
    assert not cluster.peers[0].is_alive(1)


def test_no_peer_waits_for_one_that_computes_nothing() -> None:
    """Peer 0 is a parameter server, which computes no gradients. With a barrier, it closes its round only after all
    others have closed theirs. If they waited for it, no round would ever end. They also must not treat it as a suspect after a time-out."""
    schedule = FixedSchedule(build("star", 4))
    peers = [
        coordination(i, schedule, make_closing("barrier"), payload_means_closed=True, round_timeout=5.0, idle={0})
        for i in range(4)
    ]
    for peer in peers:
        peer.link_up(0, 0, 0.0)
        peer.open(0.0)
    worker = peers[1]
    for other in (2, 3):
        assert worker.decide(True, 1.0)[0] is None
        worker.receive_closed(0, Closed(other, 0), 1.0)
    assert worker.decide(True, 1.0)[0] is CloseReason.BARRIER
    late = peers[3]
    late.receive_closed(0, Closed(1, 0), 1.0)
    assert late.decide(True, 6.0)[0] is CloseReason.TIMEOUT
    assert list(late.suspects) == [2]


def test_a_peer_that_jumps_ahead_knows_who_has_closed_its_new_round() -> None:
    cluster = Cluster(FixedSchedule(build("ring", 3)))
    for peer in cluster.peers:
        peer.round = 100
        peer.open(0.0)
        peer.decide(True, 0.0)
        cluster.deliver()
    assert [peer.decide(True, 0.0)[0] for peer in cluster.peers] == [CloseReason.BARRIER] * 3
