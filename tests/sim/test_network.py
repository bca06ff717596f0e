"""Tests when messages arrive in the simulated network. The times must agree with the formulas in the docstring of
peer/grapevine/sim/network.py."""

import math
from pathlib import Path

import pytest

from grapevine.options.scenario import Network, Partition
from grapevine.sim.network import KEEPALIVE_SECONDS, RECONNECT_SECONDS, NetworkModel


def test_vectors_of_one_sender_share_its_uplink() -> None:
    network = NetworkModel(Network(latency=0.5, bandwidth=100.0), 3)
    assert network.control_arrival(0, 1, 2.0) == 2.5
    assert network.vector_arrival(0, 1, 100, 2.0) == 3.5
    assert network.vector_arrival(0, 2, 100, 2.0) == 4.5, "the uplink was busy"
    assert network.vector_arrival(1, 2, 100, 2.0) == 3.5, "another peer has its own uplink"
    assert network.vector_arrival(0, 1, 100, 9.0) == 10.5


def test_the_latency_matrix_has_the_sender_in_the_row(tmp_path: Path) -> None:
    file = tmp_path / "latency.csv"
    file.write_text("# seconds\n0, 1, 2\n3 0 4\n5,6,0\n")
    network = NetworkModel(Network(matrix=str(file)), 3)
    assert [network.control_arrival(i, j, 0.0) for i, j in ((0, 1), (0, 2), (1, 0), (2, 1))] == [1.0, 2.0, 3.0, 6.0]


def test_jitter_has_the_configured_mean_and_keeps_the_order_of_messages() -> None:
    network = NetworkModel(Network(latency=1.0, jitter=0.5), 2, seed=3)
    arrivals = [network.control_arrival(0, 1, 10.0 * k) - 10.0 * k for k in range(4000)]
    assert sum(arrivals) / len(arrivals) == pytest.approx(1.5, abs=0.04)
    close_together = [network.control_arrival(0, 1, 1e6 + 0.01 * k) for k in range(500)]
    assert close_together == sorted(close_together)


def test_packet_loss_limits_the_rate_and_delays_some_control_messages() -> None:
    network = NetworkModel(Network(latency=0.05, loss=0.01), 2)
    rate = 1448 / (0.1 * math.sqrt(2 * 0.01 / 3))
    transfers = [network.vector_arrival(0, 1, 10**6, 1e4 * k) - 1e4 * k for k in range(1, 300)]
    assert min(transfers) == pytest.approx(1e6 / rate + 0.05)
    waited = [network.control_arrival(0, 1, 1e9 + 10.0 * k) - 1e9 - 10.0 * k for k in range(20_000)]
    late = [seconds for seconds in waited if seconds > 0.1]
    assert len(late) / len(waited) == pytest.approx(0.01, abs=0.003)
    assert all(seconds == pytest.approx(0.25, abs=1e-6) for seconds in late)


def test_peers_on_one_machine_share_its_cores() -> None:
    network = NetworkModel(Network(latency=0.0, cores=2, message_seconds=1.0), 8)
    assert sorted(network.vector_arrival(i, (i + 1) % 8, 4, 0.0) for i in range(8)) == [1, 1, 2, 2, 3, 3, 4, 4]


def test_a_short_cut_delays_messages_and_a_long_one_drops_them() -> None:
    short = Partition(peers=(0,), at=10.0, until=12.0)
    network = NetworkModel(Network(latency=1.0), 3, [short])
    assert network.control_arrival(0, 1, 5.0) == 6.0
    assert network.control_arrival(0, 1, 9.5) == 13.0, "on the way when the cut began"
    assert network.control_arrival(1, 0, 11.0) == 13.0
    assert network.control_arrival(1, 2, 11.0) == 12.0, "on the same side"
    assert network.control_arrival(0, 1, 12.0) == 13.0
    assert network.cuts() == []
    long = Partition(peers=(0,), at=10.0, until=60.0)
    network = NetworkModel(Network(latency=1.0), 3, [long])
    assert network.control_arrival(0, 1, 11.0) == math.inf
    assert network.cuts() == [(10.0 + KEEPALIVE_SECONDS, 60.0 + RECONNECT_SECONDS, [(0, 1), (0, 2)])]


def test_control_messages_do_not_wait_for_vectors() -> None:
    """Control messages and vectors have separate streams. The network keeps the order of messages only within a stream, also with jitter
    and after an interruption."""
    network = NetworkModel(
        Network(latency=0.04, jitter=1e-6, bandwidth=1e5), 2, [Partition(peers=(0,), at=50.0, until=51.0)]
    )
    assert network.vector_arrival(0, 1, 200_000, 0.0) == pytest.approx(2.04, abs=1e-3)
    assert network.control_arrival(0, 1, 0.0) == pytest.approx(0.04, abs=1e-3)
