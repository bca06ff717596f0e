"""Tests that a slow link lets no peer starve the others. The oracle is the same run with a barrier."""

import pytest

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.sim.simulator import Simulation
from tests.daemon.rig import config

PEERS, CHUNKS = 6, 4
WITH_CLOSING = [name for name, each in ALGORITHMS.items() if each.has_rounds and not each.has_parameter_server]


def play(algorithm: str, closing: str, delay: float, **options: object) -> Simulation:
    """Simulate peers whose batch takes one second. The vectors from and to peer 0 take `delay` seconds."""
    fixed = {"peers": PEERS, "task": "timing", "batch_size": CHUNKS, "chunks": CHUNKS, "chunk_seconds": 1 / CHUNKS}
    options = {**fixed, "max_rounds": 20, "preset": "wan", **options}
    simulation = Simulation(config(algorithm=algorithm, closing=closing, **options))
    arrival = simulation.network.vector_arrival

    def delayed(sender: int, receiver: int, num_bytes: int, now: float) -> float:
        return arrival(sender, receiver, num_bytes, now) + delay * (0 in (sender, receiver))

    simulation.network.vector_arrival = delayed  # type: ignore[method-assign]
    simulation.run()
    return simulation


def throughput(simulation: Simulation) -> float:
    return simulation.samples() / simulation.event_queue.now


@pytest.mark.parametrize("delay", [0.6, pytest.param(4.0, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("algorithm", WITH_CLOSING)
@pytest.mark.slow
def test_with_a_slow_link_non_blocking_keeps_up_with_the_barrier(algorithm: str, delay: float) -> None:
    blocking = throughput(play(algorithm, "barrier", delay))
    for closing in ("first", "quorum", "deadline"):
        simulation = play(algorithm, closing, delay)
        samples = [peer.totals.samples for peer in simulation.peers]
        assert throughput(simulation) >= 0.99 * blocking, closing
        assert min(samples) >= 0.9 * max(samples), closing


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", WITH_CLOSING)
def test_beside_a_slow_link_a_slow_device_still_delays_nobody(algorithm: str) -> None:
    alike, with_straggler = play(algorithm, "first", 0.6), play(algorithm, "first", 0.6, straggler="1=8x")
    assert with_straggler.event_queue.now <= alike.event_queue.now + 1.0


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "max_staleness"), [("dpsgd", 0), ("dpsgd", 3), ("matcha", 3)])
def test_a_peer_that_waits_at_the_staleness_bound_is_not_starved(algorithm: str, max_staleness: int) -> None:
    simulation = play(algorithm, "first", 10.0, max_staleness=max_staleness, max_rounds=40)
    samples = [peer.totals.samples for peer in simulation.peers]
    assert throughput(simulation) >= 0.99 * throughput(play(algorithm, "barrier", 10.0, max_rounds=40))
    assert min(samples) >= 0.9 * max(samples)
