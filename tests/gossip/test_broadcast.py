"""Tests that the broadcast delivers every message to every process once, although connections break and processes stop."""

import math
import random
from collections import deque

import pytest

from grapevine.gossip.core.broadcast import (
    WINDOW,
    Ack,
    Broadcast,
    Data,
    Gap,
    Graft,
    InvalidFrame,
    Prune,
    Rank,
    Received,
    decode,
    encode,
)
from tests.gossip.broadcast_network import Network

ORIGIN = bytes(range(16))


def ring(seed: int = 0, size: int = 8, log_bytes: int = 1 << 20) -> Network:
    """Return a network whose processes form a ring, with two additional connections."""
    network = Network(seed, log_bytes)
    for i in range(size):
        network.start(i)
    for i in range(size):
        network.link(i, (i + 1) % size)
    network.link(0, 4)
    network.link(2, 6)
    return network


def assert_equal(network: Network) -> None:
    """Check that all processes have received the same messages and have the same state."""
    assert len({frozenset((o, n) for o, n in x.broadcast.counts.items() if n) for x in network.nodes.values()}) == 1
    assert len({node.sum for node in network.nodes.values()}) == 1


def test_every_process_receives_every_message_once() -> None:
    network = ring()
    network.steps(0.0, 3.0, 0.1, network.nodes)
    network.run(5.0)
    assert_equal(network)
    published = sum(next(iter(network.nodes.values())).broadcast.counts.values())
    assert network.duplicates == 0
    assert network.sent[Data] == 7 * published


@pytest.mark.slow
@pytest.mark.parametrize("link_goes_down", [True, False])
def test_lost_parent_is_replaced_within_two_seconds(link_goes_down: bool) -> None:
    """A process receives the messages of another one from only one neighbour, its parent. Here, the connection to a parent fails.

    link_goes_down: whether the connection is closed. Otherwise it stays open, but delivers nothing."""
    network = ring()
    network.steps(0.0, 9.0, 0.1, network.nodes)
    network.run(3.0)
    if link_goes_down:
        network.cut(0, 1)
    else:
        network.silent_links.add(frozenset((0, 1)))
    network.run(5.0)
    counts_before = {i: dict(node.broadcast.counts) for i, node in network.nodes.items()}
    network.run(5.3)  # a message reaches all processes within 0.3 s
    for node in network.nodes.values():
        for i, counts in counts_before.items():
            origin = network.nodes[i].broadcast.origin
            assert node.broadcast.counts[origin] >= counts[origin]


@pytest.mark.slow
def test_slow_link_is_avoided() -> None:
    network = ring()
    network.delays[frozenset((0, 1))] = 1.5
    network.steps(0.0, 12.0, 0.1, network.nodes)
    network.run(10.0)
    origin, neighbour = network.nodes[0].broadcast.origin, network.nodes[1].broadcast
    assert network.nodes[0].broadcast.counts[origin] - neighbour.counts[origin] <= 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_states_are_equal_after_random_faults(seed: int) -> None:
    """Connections break or become slow for some time. Processes stop, and restart with the state of another process."""
    generator, network = random.Random(seed), ring(seed, log_bytes=(1 << 20) if seed % 2 else 8 * 60)
    edges = list(network.up)
    network.copies_missing_states = True
    network.steps(0.0, 12.0, 0.1, network.nodes)
    for _ in range(5):
        at, duration = generator.uniform(1, 8), generator.uniform(0.1, 3)
        i, j = edge = tuple(generator.choice(edges))
        match generator.choice(["kill", "cut", "slow"]):
            case "kill":
                network.at(at, lambda i=i: network.kill(i))  # type: ignore[misc]
                network.at(at + duration, lambda i=i: network.restart(i, edges))  # type: ignore[misc]
            case "cut":
                network.at(at, lambda i=i, j=j: network.cut(i, j))  # type: ignore[misc]
                network.at(at + duration, lambda i=i, j=j: network.link(i, j))  # type: ignore[misc]
            case "slow":
                network.at(at, lambda e=frozenset(edge): network.delays.update({e: 1.0}))  # type: ignore[misc]
                network.at(at + duration, lambda e=frozenset(edge): network.delays.update({e: 0.01}))  # type: ignore[misc]
    network.run(25.0)
    assert len(network.nodes) == 8
    assert_equal(network)
    network.steps(25.0, 28.0, 0.1, network.nodes)
    network.run(26.5)  # the first messages may still travel on the old paths
    before = network.duplicates
    network.run(30.0)
    assert_equal(network)
    assert network.duplicates == before


@pytest.mark.slow
def test_a_process_that_was_disconnected_for_too_long_copies_a_state() -> None:
    """Process 3 is disconnected for so long that the others do not have all messages any more that it has missed. So it must copy the state
    of another process. The message that it has published itself in this time must not be lost."""
    network = ring(log_bytes=8 * 100)
    network.copies_missing_states = True
    network.steps(0.0, 1.0, 0.1, network.nodes)
    network.run(2.0)
    for j in (2, 4, 0, 5, 7):
        network.cut(3, j)
    network.publish(3)
    origin, count = (
        network.nodes[3].broadcast.origin,
        network.nodes[3].broadcast.counts[network.nodes[3].broadcast.origin],
    )
    network.steps(2.0, 6.0, 0.1, [0, 1, 2, 4, 5, 6, 7])
    network.run(40.0)
    network.link(3, 4)
    network.run(45.0)
    assert network.num_copies == 1
    assert_equal(network)
    assert network.nodes[0].broadcast.counts[origin] == count


def test_a_silent_neighbour_needs_no_additional_memory() -> None:
    """A broadcast has no queue for each neighbour. It stores messages in one log of limited size, and for each neighbour a position in this
    log."""
    broadcast = Broadcast(ORIGIN, lambda message: True, log_bytes=1 << 20)
    broadcast.link_up(1)
    broadcast.receive(1, Graft(ORIGIN, 0), 0.0)
    for step in range(200):
        broadcast.publish(bytes(1 << 16), float(step))
    sent = [frame for _, frame in broadcast.take_frames() if isinstance(frame, Data)]
    assert sum(len(frame.body) for frame in sent) <= WINDOW[1]
    assert len(broadcast._log) == 16
    assert broadcast.messages_behind(1) == 200


def test_an_invalid_message_is_refused_and_not_forwarded() -> None:
    broadcast = Broadcast(ORIGIN, lambda message: False, log_bytes=100)
    broadcast.link_up(1)
    broadcast.link_up(2)
    broadcast.take_frames()
    with pytest.raises(InvalidFrame, match="invalid change"):
        broadcast.receive(1, Data(bytes(16), 1, b"x"), 0.0)
    assert not any(isinstance(frame, Data) for _, frame in broadcast.take_frames())
    assert broadcast.next_at == math.inf


def test_frames_are_decoded_and_invalid_bytes_are_refused() -> None:
    rank = Rank(7, ORIGIN)
    for frame in (
        *(Data(ORIGIN, 5, b"body"), Received({ORIGIN: 3, bytes(16): 0}), Graft(ORIGIN, 2), Prune(ORIGIN)),
        *(Ack(9), Gap(ORIGIN, 4, rank)),
    ):
        data = encode(frame)
        assert decode(data) == frame
        if not isinstance(frame, Data):
            assert decode(data + b"!") is None
        assert decode(data[:9]) is None or isinstance(frame, Ack)
    assert decode(b"") is None
    assert decode(b"\x09") is None


def test_new_process_receives_earlier_messages() -> None:
    network = ring()
    network.publish(0)
    network.run(1.0)
    network.start(8)
    network.link(8, 0)
    network.run(2.0)
    assert_equal(network)


def test_a_link_adapts_to_a_longer_round_trip() -> None:
    """Late acknowledgements can mean that messages wait in the network. Then a sender must slow down. Here they only mean that the way has
    become longer: after 60 s, a round trip takes 0.8 s instead of 0.3 s. So the sender must not slow down for long."""
    sender, acknowledgements, now, next_message_at, sent = (
        Broadcast(ORIGIN, lambda _: True, 1 << 25),
        deque[tuple[float, int]](),
        0.0,
        0.0,
        0,
    )
    sender.link_up(1)
    sender.receive(1, Graft(ORIGIN, 0), now)
    while now < 200:
        now = min(next_message_at, acknowledgements[0][0]) if acknowledgements else next_message_at
        if acknowledgements and acknowledgements[0][0] <= now:
            sender.receive(1, Ack(acknowledgements.popleft()[1]), now)
        else:
            sender.publish(bytes(10_000), now)
            next_message_at += 1 / 7
        for _, frame in sender.take_frames():
            if isinstance(frame, Data):
                sent += 1
                acknowledgements.append((now + (0.3 if now < 60 else 0.8), sent))
    assert sender.messages_behind(1) < 10
