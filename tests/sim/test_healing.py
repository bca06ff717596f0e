"""Tests that simulated peers repair their graph after crashes and cuts."""

import json
from itertools import product
from pathlib import Path
from random import Random
from typing import Any, cast

import pytest

from grapevine.gossip.algorithms.gradient_tracking import GradientTracking
from grapevine.gossip.core.healer import MAX_PROBES, choose_probes
from grapevine.sim.simulator import Simulation
from grapevine_topology import TOPOLOGIES, VARYING
from grapevine_topology.healing import HealingSchedule
from tests.daemon.rig import config
from tests.nightly import nightly_except


def ring(**options: object) -> Simulation:
    small = {"peers": 8, "chunks": 1, "chunk_seconds": 0.5, "task": "timing", "max_rounds": None, "max_seconds": 15.2}
    return Simulation(config(**{**small, **options}))


def crash(run: Simulation, *peers: int) -> None:
    for peer in peers:
        run.event_queue.call_at(2.1, run._crash, peer)


def edges(run: Simulation) -> set[tuple[int, int]]:
    return {(i, j) for i in run.alive() for j in run.peers[i].schedule.plan(0, i).neighbors if i < j}


@pytest.mark.parametrize("seed", nightly_except(range(22), *range(5)))
@pytest.mark.slow
def test_the_survivors_of_random_faults_agree_on_the_members(seed: int) -> None:
    draw = Random(seed)
    graphs: list[dict[str, Any]] = [{"topology": name} for name in (*TOPOLOGIES, *VARYING)]
    graphs.append({"topology": "random-regular", "degree": 2, "random_graph_every": 1})
    run = ring(peers=12, closing=draw.choice(("barrier", "first")), max_seconds=40, **graphs[seed % len(graphs)])
    for peer in draw.sample(range(12), draw.randint(1, 9)):
        run.event_queue.call_at(draw.uniform(0, 8), run._crash, peer)
    part = draw.sample(range(12), 5)
    cut = [(min(pair), max(pair)) for pair in product(part, set(range(12)).difference(part))]
    run.event_queue.call_at(draw.uniform(0, 4), run._cut, cut)
    run.event_queue.call_at(draw.uniform(4, 9), run._heal, cut)
    run.run()
    for i in run.alive():
        assert cast(HealingSchedule, run.peers[i].schedule).members == set(run.alive())
        assert run.peers[i].round >= 70


def test_a_graph_from_a_file_gets_no_new_edges(tmp_path: Path) -> None:
    (file := tmp_path / "ring.json").write_text(json.dumps([[i, (i + 1) % 8] for i in range(8)]))
    crash(run := ring(topology=str(file)), 0, 4)
    run.run()
    assert [run.linked_peers(i) for i in (1, 2, 3)] == [{2}, {1, 3}, {2}]


@pytest.mark.slow
def test_a_bridge_joins_the_halves_of_a_ring_with_two_blocked_links() -> None:
    run = ring()
    before = edges(run)
    run.event_queue.call_at(2.1, run._cut, [(0, 7), (3, 4)])
    run.run()
    [(i, j)] = edges(run) - before
    assert i <= 3 < j
    assert j in run.linked_peers(i)


@pytest.mark.slow
def test_trackers_sum_to_the_gradients_of_the_survivors() -> None:
    """The crashed peers leave the graph before their neighbours have dropped three exchanges."""
    run = ring(algorithm="gradient-tracking", task=config().task, closing="barrier", chunk_seconds=1.0, max_seconds=9.5)
    crash(run, 0, 4)
    run.run()
    survivors = [cast(GradientTracking, run.peers[i].algorithm) for i in run.alive()]
    assert {(1, 7), (3, 5)} <= edges(run)
    assert sum((each.tracker - each.gradient).numpy() for each in survivors) == pytest.approx(0, abs=1e-4)


@pytest.mark.slow
def test_replicas_follow_the_edges() -> None:
    crash(run := ring(task=config().task, wire_dtype="int8", max_seconds=6.2), 0, 4)
    run.run()
    assert set(run.peers[1].algorithm.edges()) == {2, 7}


@pytest.mark.parametrize("num_live", [1, 2, 3, 4, 8, 20])
def test_each_live_peer_probes_each_lost_one_in_time(num_live: int) -> None:
    live = sorted(Random(num_live).sample(range(36), num_live))
    lost = set(range(36)).difference(live)
    for peer in live:
        turns = [choose_probes(peer, live, lost, turn) for turn in range(9 * num_live)]
        assert max(map(len, turns)) <= MAX_PROBES
        assert set().union(*turns) == lost
