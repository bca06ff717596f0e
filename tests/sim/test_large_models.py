"""Tests that no deadline cuts a healthy run with 3B parameters, long steps and links of 20 Mbit/s, and that a hang still times out."""

from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

from grapevine.gossip.round_closing.policies import First, Patient
from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation

PEERS, ROUNDS, BATCH = 4, 4, 8
SLOW = "[network]\nlatency = 0.02\nbandwidth = 2.5e6\n"


def play(folder: Path, network: str = SLOW, **options: object) -> Simulation:
    (file := folder / "network.toml").write_text(network)
    always = {"task": "timing", "peers": PEERS, "max_rounds": ROUNDS, "chunks": BATCH, "batch_size": BATCH}
    simulation = Simulation(validated({**always, "scenario": str(file), **options}), num_parameters=3_000_000_000)
    simulation.run()
    return simulation


def timeouts(simulation: Simulation) -> list[int]:
    return [peer.totals.rounds_by_reason.get("timeout", 0) for peer in simulation.peers]


def lost_edges(simulation: Simulation) -> Counter[int]:
    return sum((Counter(peer.totals.lost_by_neighbor) for peer in simulation.peers), Counter[int]())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "step_seconds", "options"),
    [
        ("dpsgd", 60, {}),
        ("dpsgd", 1000, {}),
        ("matcha", 60, {}),
        ("dpsgd", 60, {"closing": "barrier"}),
        ("ring-all-reduce", 60, {}),
        ("sync-sgd", 60, {"closing": "barrier"}),
        ("async-sgd", 60, {}),
        ("diloco", 60, {"local_steps": 20}),
    ],
)
def test_nothing_times_out(algorithm: str, step_seconds: float, options: dict[str, object], tmp_path: Path) -> None:
    simulation = play(tmp_path, SLOW, algorithm=algorithm, chunk_seconds=step_seconds / BATCH, **options)
    assert not any(timeouts(simulation))
    assert not lost_edges(simulation)
    assert simulation.rounds >= ROUNDS


@pytest.mark.slow
def test_a_barrier_waits_for_a_slow_peer_that_advances(tmp_path: Path) -> None:
    simulation = play(tmp_path, chunk_seconds=7.5, algorithm="dpsgd", closing="barrier", straggler="0=20x")
    assert not any(timeouts(simulation))
    assert [peer.totals.samples for peer in simulation.peers] == [ROUNDS * BATCH] * PEERS


def test_a_barrier_does_not_wait_for_a_peer_that_hangs(tmp_path: Path) -> None:
    options = {"algorithm": "dpsgd", "closing": "barrier", "straggler": "0=pause:1000000s@10s"}
    simulation = play(tmp_path, "", chunk_seconds=7.5, **options)
    assert timeouts(simulation)[0]
    assert max(peer.ended_at for peer in simulation.peers) < ROUNDS * 400


@pytest.mark.slow
def test_a_pass_that_is_longer_than_the_timeout_is_cut_only_until_one_has_ended(tmp_path: Path) -> None:
    simulation = play(tmp_path, "", algorithm="dpsgd", chunks=1, chunk_seconds=1000.0, max_rounds=10)
    assert timeouts(simulation) == [3] * PEERS
    assert all(peer.totals.samples == 8 * BATCH for peer in simulation.peers)


def test_a_site_with_long_rounds_is_not_cut_short_by_a_smaller_one() -> None:
    policy, view = Patient(First(), lambda: 1000.0, 150.0), Mock(opened_at=0.0, own_done=False, ahead=0)
    assert policy.decide(view, 900.0) is None
    assert policy.decide(view, 1500.0) is not None
