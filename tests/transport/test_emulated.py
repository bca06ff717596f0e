"""Tests at which times messages arrive in an emulated slow network."""

import time

import pytest

from grapevine.transport.message_stream import SlowNetwork, SlowStream
from tests.transport.memory import memory_stream
from tests.virtual.trainer import in_virtual_time


def test_frames_share_one_uplink_and_control_messages_do_not_wait_for_it() -> None:
    network = SlowNetwork(latency=0.5, bandwidth=100.0)
    assert network.due(100, 2.0, shares_uplink=True) == 3.5
    assert network.due(100, 2.0, shares_uplink=True) == 4.5
    assert network.due(100, 2.0, shares_uplink=False) == 2.5
    assert network.due(100, 9.0, shares_uplink=True) == 10.5


def test_the_mean_delay_is_the_latency_plus_the_jitter() -> None:
    network = SlowNetwork(latency=1.0, jitter=0.5, seed=3)
    delays = [network.due(1, 0.0, shares_uplink=False) for _ in range(4000)]
    assert sum(delays) / len(delays) == pytest.approx(1.5, abs=0.05)
    assert min(delays) >= 1.0


@in_virtual_time
async def test_many_messages_can_be_in_transit_at_once_and_arrive_in_order() -> None:
    ends = memory_stream(capacity=64)
    network = SlowNetwork(latency=0.05, jitter=0.02, seed=1)
    sender, receiver = (SlowStream(end, network, shares_uplink=True) for end in ends)
    sent = []
    for number in range(50):
        sent.append(time.monotonic())
        await sender.write(bytes([number]))
    for number in range(50):
        assert await receiver.read() == bytes([number])
        assert time.monotonic() >= sent[number] + 0.05
    assert time.monotonic() < sent[0] + 50 * 0.05, "the messages were sent one after the other"
