"""Tests the sample clock against the sum of the samples in the peers' updates."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import ClassVar

import pytest

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.sample_clock import TURNS
from grapevine.members.records import Tally
from grapevine.sim.driver import SimPeer
from grapevine.sim.simulator import Simulation
from tests.daemon.rig import Rig, config
from tests.daemon.tasks import Linear
from tests.virtual.test_healing import start, training
from tests.virtual.trainer import in_virtual_time


def simulated(**options: object) -> Simulation:
    usual = {"task": "timing", "max_rounds": None, "chunk_seconds": 0.01, "straggler": ("0=4x", "1=exp:1")}
    run = Simulation(config(**{**usual, **options}))
    run.run()
    assert run.failure is None
    return run


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_run_with_stragglers_trains_on_max_samples(algorithm: str) -> None:
    full_round = 4 * 8 * config(algorithm=algorithm).local_steps
    task = "tests.daemon.tasks:Linear" if algorithm == "relay" else "timing"
    run = simulated(task=task, algorithm=algorithm, max_samples=60 * full_round)
    assert 59 <= run.samples() / full_round <= (62 if ALGORITHMS[algorithm].has_rounds else 63)


@pytest.mark.slow
@pytest.mark.parametrize(
    "closing",
    [
        "first",
        pytest.param("quorum", marks=pytest.mark.nightly),
        pytest.param("deadline", marks=pytest.mark.nightly),
        "barrier",
    ],
)
@pytest.mark.parametrize(
    "scenario",
    ["[[crash]]\npeer = 2\nat = 1.01", "[[partition]]\npeers = [0, 1]\nat = 0.5\nuntil = 2.5"],
    ids=["crash", "partition"],
)
def test_lost_peers_count_with_their_real_samples(closing: str, scenario: str, tmp_path: Path) -> None:
    (path := tmp_path / "scenario.toml").write_text(scenario)
    run = simulated(closing=closing, scenario=str(path), max_samples=4000)
    assert run.samples() == pytest.approx(4000, rel=0.02)
    rounds = [run.peers[i].round for i in run.alive()]
    assert max(rounds) - min(rounds) <= (0 if closing == "barrier" else 1)
    if closing == "barrier":
        (clock,) = {run.peers[i].algorithm.state.samples_clock for i in run.alive()}
        assert 0 <= clock - run.samples() <= 8 * len(run.crashed)  # a crash can follow a finished batch


@pytest.mark.slow
def test_the_tallies_on_a_link_do_not_grow_with_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: Counter[tuple[int, int]] = Counter()
    send = SimPeer.send_tally

    def counted(self: SimPeer, peer: int, tally: Tally) -> bool:
        sent[self.peer, peer] += 1
        return send(self, peer, tally)

    monkeypatch.setattr(SimPeer, "send_tally", counted)
    run = simulated(peers=200, topology="ring", straggler=("all=exp:1",), max_samples=60_000)
    assert run.samples() == pytest.approx(60_000, rel=0.03)
    assert len(sent) == 400
    assert max(sent.values()) <= TURNS * run.rounds + 1


class Recording(Linear):
    fractions: ClassVar[list[float]] = []

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        assert planned
        self.fractions.append(samples / planned)
        return 1 - samples / planned


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce", "sync-sgd"])
@pytest.mark.parametrize("local_steps", [1, 2])
@pytest.mark.parametrize("limit", [{"max_rounds": 10}, {"max_samples": 301}])
def test_a_schedule_ends_with_the_run(algorithm: str, local_steps: int, limit: dict[str, int]) -> None:
    Recording.fractions.clear()
    simulated(task=f"{__name__}:Recording", algorithm=algorithm, local_steps=local_steps, **limit)
    assert max(Recording.fractions) == 1
    assert Recording.fractions.count(1) < 0.25 * len(Recording.fractions)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "relay", "ad-psgd"])
@in_virtual_time
async def test_a_resumed_run_trains_on_the_remaining_samples(algorithm: str, tmp_path: Path) -> None:
    options = {
        "max_rounds": None,
        "chunks": 2,
        "chunk_seconds": 0.01,
        "straggler": ("0=4x",),
        "checkpoint": str(tmp_path),
    }
    first = await Rig(config(algorithm="dpsgd", max_samples=500, **options)).run()
    second = await Rig(config(algorithm=algorithm, max_samples=1000, **options)).run()
    assert 990 <= sum(summary.samples for summary in (*first, *second)) <= 1064


@pytest.mark.slow
@pytest.mark.parametrize("closing", ["first", pytest.param("barrier", marks=pytest.mark.nightly)])
@in_virtual_time
async def test_added_and_restarted_peers_are_counted(closing: str) -> None:
    async with training(range(3), peers=3, closing=closing, straggler=("0=2x",), max_samples=1200) as cluster:
        await start(cluster, (3,))
        cluster.kill(killed := cluster.current.pop(1))
        await asyncio.sleep(3)
        await start(cluster, (1,))
        peers = [each.peer for each in cluster.current.values()]
        async with asyncio.timeout(100):
            while not all(peer.has_reached_limit for peer in peers):
                await asyncio.sleep(0.5)
        samples = sum(peer.runner.totals.samples for peer in (*peers, killed.peer))
        clocks = {peer.parts.algorithm.state.samples_clock for peer in peers}
        assert all(abs(clock - samples) <= (8 if closing == "barrier" else 24) for clock in clocks), (clocks, samples)
        assert closing != "barrier" or len(clocks) == 1
