"""Tests the traffic of the control protocol in large clusters, and that batching loses no urgent change."""

import random
from collections import Counter
from collections.abc import Sequence
from functools import partial

import pytest

from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.round_closing.policies import make_closing
from grapevine.members.digest import Digest
from grapevine.members.dissemination import BURST, COMPARE_EVERY, MESSAGES_A_SECOND
from grapevine.members.links import LinkStatus
from grapevine.members.records import SLOT_KEPT_SECONDS, Closed, Member, State
from grapevine.members.watchers import EXPIRES_AFTER
from grapevine_topology import FixedSchedule, build
from tests.gossip.test_coordination import Cluster, Message, QueueSender, coordination


class CountingSender(QueueSender):
    cluster: Timed

    def send_closed(self, peer: int, *closed: Closed) -> bool:
        self.cluster.sent.update(messages=1)
        return super().send_closed(peer, *closed)

    def send_members(self, peer: int, members: Sequence[Member], *, at_once: bool) -> bool:
        self.cluster.sent.update(messages=1, records=len(members))
        return super().send_members(peer, members, at_once=at_once)


class Timed(Cluster):
    """Training peers with timers, as in the daemon. Messages take no time."""

    def __init__(self, size: int, closing: str = "first") -> None:
        self.now = 1.0
        self.sent = Counter[str]()
        self.timers: dict[int, float] = {}
        super().__init__(FixedSchedule(build("ring", size)), closing, all_train=False)
        self.wait(30)
        self.sent.clear()

    def _process(self, i: int) -> Coordination:
        peer = coordination(i, self.schedule, make_closing(self.closing), CountingSender(self, i), all_train=False)
        peer.dissemination.wake_at = partial(self.timers.__setitem__, i)
        peer.dissemination.needs_all_heartbeats = False
        peer.announce(State.TRAINING, 0.0)
        return peer

    def _receive(self, sender: int, receiver: int, message: Message) -> None:
        if isinstance(message, Closed):
            self.peers[receiver].receive_closed(sender, message, self.now)
        else:
            self.peers[receiver].receive_members(sender, message, self.now)

    def wait(self, seconds: float) -> None:
        until = self.now + seconds
        while True:
            while full := [link for link, messages in self.links.items() if messages]:
                for link in full:
                    self._receive(*link, self.links[link].popleft())
            self.now = max(self.now, min([until, *self.timers.values()]))
            if self.now >= until:
                return
            for i in [i for i, when in self.timers.items() if when <= self.now]:
                del self.timers[i]
                self.peers[i].dissemination.wake(self.now)

    def beat(self, times: int = 1) -> None:
        for _ in range(times):
            for peer in self.peers:
                peer.publish_digest(peer.members.own.digest._replace(seconds=self.now), self.now)
                peer.dissemination.send_unsent(self.now)
            self.wait(1)

    def fresh_at(self, i: int) -> set[int]:
        """Return the peers whose newest record peer i has."""
        held = self.peers[i].members.held
        return {j for j, peer in enumerate(self.peers) if held[j].member.version == peer.members.own.version}

    def has_agreed(self) -> bool:
        addresses = {peer.peer: peer.members.own.address for peer in self.peers}
        return all({j: m.address for j, (m, _) in peer.members.held.items()} == addresses for peer in self.peers)


@pytest.mark.slow
@pytest.mark.parametrize("size", [12, 48])
def test_a_heartbeat_costs_one_record_per_link(size: int) -> None:
    cluster = Timed(size)
    cluster.beat(COMPARE_EVERY)
    assert cluster.sent["records"] == 2 * size * COMPARE_EVERY


@pytest.mark.parametrize(("size", "changes"), [(8, 50), (24, 1)])
def test_changes_in_a_small_or_quiet_cluster_are_not_delayed(size: int, changes: int) -> None:
    cluster = Timed(size)
    for number in range(changes):
        cluster.peers[0].announce(State.TRAINING, cluster.now, address=str(number))
        cluster.wait(0)
        assert cluster.has_agreed()


@pytest.mark.slow
def test_a_storm_of_changes_stays_within_the_budget() -> None:
    cluster = Timed(24)
    for number in range(240):
        cluster.peers[number % 24].announce(State.TRAINING, cluster.now, address=str(number))
        cluster.wait(1 / 240)
    assert cluster.sent["messages"] / 24 <= MESSAGES_A_SECOND + 2 * (BURST + 10)
    cluster.wait(1)
    assert cluster.has_agreed()


@pytest.mark.slow
@pytest.mark.parametrize("closing", ["first", "barrier"])
def test_a_new_link_between_training_peers_costs_two_messages_each(closing: str) -> None:
    cluster = Timed(40, closing=closing)
    for peer in cluster.peers:
        peer.decide(True, cluster.now)
    cluster.beat()
    cluster.sent.clear()
    cluster.link(0, 20)
    cluster.wait(1)
    assert cluster.sent == {"messages": 4, "records": 2}


def test_a_reconnect_delivers_the_changes_that_were_missed() -> None:
    cluster = Timed(12)
    for link in ((0, 1), (6, 7)):
        cluster.cut(*link)
    for i in (3, 9):
        cluster.peers[i].announce(State.TRAINING, cluster.now, address="moved")
    cluster.wait(1)
    assert not cluster.has_agreed()
    cluster.link(0, 1)
    cluster.wait(1)
    assert cluster.has_agreed()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_checksums_repair_lost_changes(seed: int) -> None:
    cluster, generator = Timed(12), random.Random(seed)
    for number in range(20):
        generator.choice(cluster.peers).announce(State.TRAINING, cluster.now, address=str(number))
        cluster.deliver(generator, most=3)
        for messages in cluster.links.values():
            messages.clear()
    cluster.beat(6 * COMPARE_EVERY)
    assert cluster.has_agreed()


def test_heartbeats_reach_a_watcher_on_shortest_paths_until_its_request_expires() -> None:
    cluster = Timed(17)
    cluster.peers[0].request_statistics(cluster.now)
    cluster.wait(1)
    cluster.sent.clear()
    cluster.beat()
    assert cluster.fresh_at(0) == set(range(17))
    # The two farthest peers are neighbours, so their heartbeats arrive from both sides.
    assert cluster.sent["records"] == 2 * 17 + 2 * sum(range(8)) + 2 * 8
    cluster.beat(int(EXPIRES_AFTER))
    assert cluster.fresh_at(0) == {16, 0, 1}


def test_a_heartbeat_goes_around_a_link_that_does_not_answer() -> None:
    cluster = Timed(12)
    del cluster.links[0, 1]
    cluster.peers[0].publish_digest(Digest(links=(LinkStatus(1, "direct"),)), cluster.now)
    cluster.beat()
    assert 0 not in cluster.fresh_at(1), "a new link has not answered yet either"
    cluster.beat()
    assert 0 in cluster.fresh_at(1)


def test_all_peers_learn_the_round_of_a_peer_that_is_far_ahead() -> None:
    cluster = Timed(12, closing="none")
    cluster.peers[0].round = 50
    cluster.beat(6)
    assert {peer.members.held[0].member.round for peer in cluster.peers} == {50}


def test_distant_peers_keep_their_slots_after_a_partition() -> None:
    cluster = Timed(12)
    cluster.wait(SLOT_KEPT_SECONDS)
    cluster.beat()
    for link in ((3, 4), (8, 9)):
        cluster.cut(*link)
    cluster.wait(1)
    peer = cluster.peers[0]
    assert peer.members.held[4].member.digest.seconds > SLOT_KEPT_SECONDS
    assert 6 not in peer.empty_slots(cluster.now)
    assert 6 in peer.empty_slots(cluster.now + SLOT_KEPT_SECONDS)


def test_a_distant_peer_does_not_stay_a_suspect() -> None:
    cluster = Timed(12)
    cluster.peers[0].mark_timed_out(6)
    cluster.beat()
    assert cluster.peers[0].is_alive(6)


@pytest.mark.slow
@pytest.mark.parametrize(("closing", "most"), [("quorum", 4), ("deadline", 12)])
def test_closed_messages_reach_the_neighbours_without_a_flood(closing: str, most: int) -> None:
    cluster = Timed(40, closing=closing)
    for peer in cluster.peers:
        peer.decide(True, cluster.now)
        cluster.wait(0)
    assert all(peer.closed_neighbors() == (2, 2) for peer in cluster.peers)
    assert all(len(peer.closed.newest) >= peer.closing.sample_size - 1 for peer in cluster.peers)
    assert cluster.sent["messages"] / 40 <= most


def test_a_flapping_link_is_reported_as_broken_at_once_and_as_restored_with_the_next_heartbeat() -> None:
    cluster = Timed(12)
    peer, far = cluster.peers[0], cluster.peers[6].members
    process, before = peer.links[1], peer.members.own.version
    for _ in range(50):
        peer.link_down(1, cluster.now)
        assert peer.members.own.broken_links == (1,)
        peer.link_up(1, process, cluster.now)
    assert peer.members.own.version <= before + 3
    cluster.wait(1)
    assert far.is_broken(0, 1)
    cluster.beat()
    assert not far.is_broken(0, 1)
