"""Tests how a run begins, and how restarted peers take part again. Only the control protocol runs, without a network."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine.gossip.core.coordination import Coordination, Status
from grapevine.members.records import SLOT_KEPT_SECONDS, Closed, Member, State
from tests.gossip.test_coordination import Cluster, ring


def started(n: int) -> Cluster:
    """Return a ring of peers that are ready to train, but have not begun."""
    cluster = Cluster(ring(n), all_train=False)
    for peer in cluster.peers:
        peer.announce(State.READY, 1.0)
    cluster.deliver()
    return cluster


def training(n: int) -> Cluster:
    """Return a ring of peers that train and are in round 5."""
    cluster = started(n)
    for peer in cluster.peers:
        resume(peer)
    cluster.deliver()
    return cluster


def resume(peer: Coordination, round: int = 5) -> None:
    peer.round = round
    peer.announce(State.TRAINING, 1.0)
    peer.open(1.0)


def end(cluster: Cluster, peer: int, *, says_goodbye: bool) -> None:
    if says_goodbye:
        cluster.peers[peer].announce(State.DRAINING, 1.0)
        cluster.deliver()
    cluster.kill(peer)


def claim(cluster: Cluster, *peers: int) -> None:
    """Let these new processes take over the slots (peer numbers) of earlier processes. In practice, they do so when the earlier one is
    silent."""
    for peer in peers:
        cluster.peers[peer].claim_slot(2.0)


def statuses(cluster: Cluster, peer: int) -> set[Status]:
    """Return the statuses that the other peers have for this peer, for instance "alive" or "suspect"."""
    return {other.status(peer) for other in cluster.peers if other.peer != peer}


def test_all_ready_peers_begin_when_the_first_one_begins() -> None:
    cluster = started(5)
    assert all(peer.ready() == [0, 1, 2, 3, 4] and not peer.has_begun for peer in cluster.peers)
    cluster.peers[2].announce(State.TRAINING, 1.0)
    cluster.deliver()
    assert all(peer.has_begun and not peer.is_late for peer in cluster.peers if peer.peer != 2)


def test_a_barrier_waits_for_a_ready_peer_that_has_not_received_the_begin_yet() -> None:
    cluster = started(3)
    first = cluster.peers[0]
    resume(first, round=0)
    first.decide(True, 1.0)
    assert first.silent() == {1, 2}


def test_a_peer_that_was_not_ready_when_the_others_began_is_late() -> None:
    cluster = Cluster(ring(4), all_train=False)
    for i in (0, 1, 2):
        cluster.peers[i].announce(State.READY, 1.0)
    cluster.deliver()
    assert all(peer.ready() == [0, 1, 2] for peer in cluster.peers)
    resume(cluster.peers[1], round=0)
    cluster.deliver()
    assert [peer.is_late for peer in cluster.peers if peer.peer != 1] == [False, False, True]


def test_a_peer_that_was_disconnected_when_the_others_began_is_late() -> None:
    cluster = started(4)
    cluster.cut(3, 0)
    cluster.cut(3, 2)
    for i in (0, 1, 2):
        resume(cluster.peers[i], round=7)
    cluster.link(3, 0)
    cluster.deliver()
    assert cluster.peers[3].is_late


def test_a_ready_peer_that_dies_is_not_counted() -> None:
    cluster = started(6)
    cluster.kill(3)
    cluster.deliver()
    assert all(peer.ready() == [0, 1, 2, 4, 5] for peer in cluster.peers if peer.peer != 3)


def test_a_lost_member_keeps_its_slot_for_a_while_but_one_that_left_does_not() -> None:
    cluster = training(5)
    cluster.kill(2)
    end(cluster, 3, says_goodbye=True)
    cluster.deliver()
    for peer in (cluster.peers[i] for i in (0, 1, 4)):
        assert peer.empty_slots(1.0 + SLOT_KEPT_SECONDS / 2) == [3]
        assert peer.empty_slots(1.0 + SLOT_KEPT_SECONDS) == [2, 3]


@pytest.mark.slow
@settings(deadline=None, max_examples=50)
@given(st.randoms(use_true_random=False), st.booleans())
def test_all_peers_wait_for_a_restarted_peer_again(generator: random.Random, says_goodbye: bool) -> None:
    """Peer 2 ends and restarts. Messages arrive in random order. So a message about the old process may arrive after the restart."""
    cluster = training(6)
    end(cluster, 2, says_goodbye=says_goodbye)
    cluster.deliver(generator, most=generator.randrange(20))
    new = cluster.restart(2)
    cluster.link(1, 2)
    cluster.link(2, 3)
    cluster.deliver(generator)
    assert not any(cluster.peers[i].takes_part(2, 5)[0] for i in (1, 3)), "the new process has no state yet"
    assert not any(2 in peer.silent() for peer in cluster.peers if peer is not new)
    assert new.is_late
    assert new.sources() == [1, 3]
    claim(cluster, 2)
    resume(new)
    cluster.deliver(generator)
    assert statuses(cluster, 2) == {Status.ALIVE}
    assert cluster.closes_a_barrier(list(range(6)))


def test_a_late_record_of_an_earlier_process_is_ignored() -> None:
    cluster = training(4)
    old = cluster.peers[1].members.own
    end(cluster, 1, says_goodbye=False)
    new = cluster.restart(1)
    cluster.link(0, 1)
    cluster.deliver()
    claim(cluster, 1)
    resume(new)
    cluster.deliver()
    late = old._replace(state=State.DRAINING, version=old.version + 1)
    assert cluster.peers[3].receive_members(2, [late], 1.0) == []
    assert statuses(cluster, 1) == {Status.ALIVE}


def test_neighbors_that_restart_together_all_detect_that_the_others_train() -> None:
    """Peers 1, 2 and 3 of a ring of 6 restart. At first, peer 2 has connections only to the other restarted peers."""
    cluster = training(6)
    for peer in (1, 2, 3):
        end(cluster, peer, says_goodbye=False)
    new = {i: cluster.restart(i) for i in (1, 2, 3)}
    cluster.link(1, 2)
    cluster.link(2, 3)
    cluster.deliver()
    new[2].announce(State.READY, 1.0)  # none of its neighbours is training
    cluster.deliver()
    assert new[2].ready() == [2]
    cluster.link(0, 1)
    cluster.link(3, 4)
    cluster.deliver()
    claim(cluster, 1, 2, 3)
    cluster.deliver()
    assert all(peer.is_late for peer in new.values())
    assert [peer.sources() for peer in new.values()] == [[0], [], [4]]
    for i in (1, 3):
        resume(new[i])
    cluster.deliver()
    assert new[2].sources() == [1, 3]


def test_after_a_restart_of_all_peers_they_begin_together() -> None:
    """The peers restart one after the other, and none of them can copy the model in time. So no peer has the model any more. The peers must
    begin again together, and must not wait for a peer with the model."""
    cluster = training(5)
    for i in range(5):
        end(cluster, i, says_goodbye=i % 2 == 0)
        cluster.restart(i)
        cluster.link(i, (i + 1) % 5)
        cluster.link((i - 1) % 5, i)
        cluster.deliver()
        claim(cluster, i)
        cluster.deliver()
    assert not any(peer.is_late for peer in cluster.peers)
    for peer in cluster.peers:
        peer.announce(State.READY, 1.0)
    cluster.deliver()
    assert all(peer.ready() == list(range(5)) for peer in cluster.peers)
    assert all(peer.ahead < 0 for peer in cluster.peers), "rounds of earlier processes must not count"


def test_a_neighbor_that_has_just_restarted_has_no_state_to_copy() -> None:
    cluster = training(4)
    for peer in (2, 3):
        end(cluster, peer, says_goodbye=False)
    cluster.peers[1].receive_closed(0, Closed(3, 5), 1.0)  # a late message of the process that ended
    two, three = cluster.restart(2), cluster.restart(3)
    for edge in ((1, 2), (2, 3), (0, 3)):
        cluster.link(*edge)
    cluster.deliver()
    assert (two.sources(), three.sources()) == ([1], [0])


def test_peers_exchange_with_a_new_process_only_when_it_has_the_state() -> None:
    """A new process first copies the model of a neighbour. Until then, it can't exchange vectors."""
    cluster = training(4)
    end(cluster, 1, says_goodbye=False)
    new = cluster.restart(1)
    cluster.link(0, 1)
    neighbor = cluster.peers[0]
    assert neighbor.takes_part(1, 6) == (False, "absent"), "there is no record of the new process yet"
    cluster.deliver()
    claim(cluster, 1)
    cluster.deliver()
    assert neighbor.takes_part(1, 6) == (False, "absent")
    resume(new, round=6)
    cluster.deliver()
    assert neighbor.takes_part(1, 6) == (True, "")


def test_the_same_process_over_a_new_link_takes_part_at_once() -> None:
    cluster = training(4)
    cluster.cut(0, 1)
    cluster.link(0, 1)
    assert cluster.peers[0].takes_part(1, 6)[0]


def test_a_second_process_of_a_slot_changes_nothing_until_it_claims_the_slot() -> None:
    """Peer 1 is running, but its connection to peer 2 is broken. So peer 2 accepts a second process as peer 1. The first process remains
    peer 1 for all others until the second one claims the slot."""
    cluster = training(4)
    first = cluster.peers[1]
    cluster.cut(1, 2)
    cluster.deliver()
    second = cluster.restart(1)
    cluster.link(1, 2)
    cluster.deliver()
    assert second.members.rival == first.members.own
    assert all(cluster.peers[i].members.get(1) == first.members.own for i in (0, 2, 3))
    claim(cluster, 1)
    assert second.members.own.incarnation == first.members.own.incarnation + 1
    cluster.deliver()
    assert cluster.peers[0].members.get(1) == second.members.own
    first.receive_members(0, [second.members.own], 1.0)
    assert first.members.rival == second.members.own, "the first process must detect the second one"


def test_records_contain_the_address_of_a_restarted_peer() -> None:
    cluster = training(6)
    end(cluster, 2, says_goodbye=True)
    cluster.restart(2)
    cluster.link(1, 2)
    cluster.deliver()
    claim(cluster, 2)
    cluster.deliver()
    known = {member.address for i in (0, 3, 4, 5) if isinstance(member := cluster.peers[i].members.get(2), Member)}
    assert known == {"machine-7"}, "peer 3 can use the new address"


def test_a_restarted_peer_receives_earlier_closed_messages_again() -> None:
    """A CLOSED message reports that a peer has closed a round. When the others sent theirs, the new process was still in round 0, so it
    ignored the later rounds. After it has copied the state of round 500, it must receive these messages again."""
    cluster = training(4)
    for peer in cluster.peers:
        peer.round = 500
        peer.open(1.0)
    end(cluster, 1, says_goodbye=True)
    new = cluster.restart(1)
    cluster.link(0, 1)
    cluster.link(1, 2)
    cluster.deliver()
    claim(cluster, 1)
    for i in (0, 2):
        cluster.peers[i].decide(True, 1.0)  # both have finished their batch, and wait for peer 3
    cluster.deliver()
    resume(new, round=500)
    cluster.deliver()
    assert cluster.closes_a_barrier(list(range(4)))
