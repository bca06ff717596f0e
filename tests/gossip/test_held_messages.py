"""Tests the barrier of a large cluster, which merges its CLOSED messages. The oracle is the same cluster with a flood."""

from collections.abc import Callable, Iterable
from random import Random

import pytest

from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.members.records import Closed
from grapevine.transport.records import encode_closed
from grapevine_topology import FixedSchedule, build
from tests.gossip.test_coordination import Cluster

#: A little more than a small cluster.
N = 36


class Barrier:
    """A cluster in which each message needs one hop, and timers expire only on request.

    seconds: the sum of the timers that have expired one after the other."""

    def __init__(self, num_peers: int = N, graph: str = "random-regular", *, floods: bool = False) -> None:
        self.cluster = Cluster(FixedSchedule(build(graph, num_peers)))
        self.peers = self.cluster.peers
        self.sent: list[Closed] = []
        self.seconds = 0.0
        self._timers: list[tuple[float, Callable[[], None]]] = []
        for peer in () if floods else self.peers:
            peer.call_later = lambda seconds, wake: self._timers.append((seconds, wake))

    def finish(self, peers: Iterable[int]) -> None:
        for i in peers:
            self.peers[i].decide(True, 1.0)

    def hop(self) -> bool:
        """Deliver the messages that are on their way. Return whether there were any."""
        messages = [(link, queue.popleft()) for link, queue in self.cluster.links.items() for _ in range(len(queue))]
        for (sender, receiver), message in messages:
            if isinstance(message, Closed):
                self.sent.append(message)
                self.peers[receiver].receive_closed(sender, message, 1.0)
            else:
                self.peers[receiver].receive_members(sender, message, 1.0)
        return bool(messages)

    def hops_to_the_end(self) -> int:
        hops = 0
        while any(peer.waits() for peer in self.peers):
            assert self.hop(), "the round waits for a timer"
            hops += 1
        return hops

    def settle(self) -> None:
        """Deliver all messages, also those that are held back."""
        while self.hop() or self._timers:
            if not any(self.cluster.links.values()):
                timers, self._timers = self._timers, []
                self.seconds += max((seconds for seconds, _ in timers), default=0.0)
                for _, wake in timers:
                    wake()


@pytest.mark.parametrize("num_peers", [N, pytest.param(200, marks=pytest.mark.slow)])
def test_the_messages_of_a_peer_do_not_grow_with_the_cluster(num_peers: int) -> None:
    """A flood needs three messages for each other peer. Here, only the mask in a message grows, by one bit per peer."""
    barrier = Barrier(num_peers)
    barrier.finish(range(num_peers))
    barrier.hops_to_the_end()
    barrier.settle()
    assert len(barrier.sent) / num_peers < 14
    assert max(encode_closed(each).ByteSize() for each in barrier.sent) <= 6 + num_peers / 8


@pytest.mark.parametrize("graph", ["random-regular", "ring", "star"])
@pytest.mark.parametrize("straggler", [0, 23])
def test_all_peers_wait_for_a_straggler_and_no_longer_than_with_a_flood(graph: str, straggler: int) -> None:
    """No timer expires, so this also holds for short rounds."""
    hops = []
    for floods in (True, False):
        barrier = Barrier(graph=graph, floods=floods)
        others = [peer for peer in barrier.peers if peer.peer != straggler]
        barrier.finish(peer.peer for peer in others)
        while barrier.hop():
            pass
        assert all(peer.decide(True, 1.0)[0] is None and peer.silent() == {straggler} for peer in others)
        barrier.finish([straggler])
        hops.append(barrier.hops_to_the_end())
        for peer in others:
            assert (peer.decide(True, 2.0)[0], peer.waited_for) == (CloseReason.BARRIER, (straggler,))
    assert hops[0] == hops[1]


def test_a_timeout_leaves_out_only_the_hung_peers_also_on_a_long_path() -> None:
    barrier, hung = Barrier(graph="ring"), {0, 5, 17, 30}
    for peer in barrier.peers:
        peer.round_timeout = 2.0
    barrier.finish(set(range(N)) - hung)
    barrier.settle()
    assert 0 < barrier.seconds <= 1.0
    assert all(peer.silent() == hung - {peer.peer} for peer in barrier.peers)


def test_the_last_message_of_a_killed_peer_arrives_before_its_loss() -> None:
    """Otherwise the peers would disagree on whether the sample clock counts its last batch."""
    barrier = Barrier()
    for i in (3, 20):  # the first message of a round is never held back
        barrier.finish([i])
        while barrier.hop():
            pass
    assert not all(peer.closed.has_closed(20, 0) for peer in barrier.peers if peer.peer != 20)
    barrier.cluster.kill(20)
    others = [peer for peer in barrier.peers if peer.peer != 20]
    while barrier.hop():
        assert all(peer.is_alive(20) or peer.closed.has_closed(20, 0) for peer in others)
    assert not any(peer.is_alive(20) for peer in others)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 12))])
def test_with_faults_and_different_trees_the_peers_learn_what_a_flood_tells_them(seed: int) -> None:
    """Only some peers suspect another one, so their trees differ."""
    known = []
    for floods in (True, False):
        barrier, random, order = Barrier(floods=floods), Random(seed), Random(seed)
        killed, suspect, slow, *others = random.sample(range(N), N)
        for i in random.sample(others, 10):
            barrier.peers[i].mark_timed_out(suspect)
        kill_after, cut_after = random.choices(others, k=2)
        for i in others:
            barrier.finish([i])
            barrier.cluster.deliver(order, most=order.randrange(20))
            if i == kill_after:
                barrier.cluster.kill(killed)
            if i == cut_after:
                barrier.cluster.cut(*random.choice([*barrier.cluster.links]))
        barrier.settle()
        known.append([(barrier.peers[i].closed.closed(0), barrier.peers[i].silent()) for i in others])
        assert all(slow in barrier.peers[i].silent() for i in others)
        barrier.finish([slow, suspect])
        barrier.settle()
        assert all(barrier.peers[i].decide(True, 2.0)[0] is CloseReason.BARRIER for i in others)
    assert known[0] == known[1]
