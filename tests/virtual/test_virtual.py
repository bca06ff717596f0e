"""Tests that peers recover from random faults, in virtual time. `python -m tests.virtual --seed SEED` repeats a failed run."""

import asyncio

import pytest

from grapevine.gossip.core.link_model import longest_wait
from tests.daemon.rig import config
from tests.virtual.cluster import VirtualCluster, simulate
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Fault, Schedule, draw
from tests.virtual.trainer import run_peers

#: Seeds that take little time. `make explore` runs new ones, and CI runs as many as possible in a minute.
SEEDS = (1, 5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_peers_recover_from_faults(seed: int) -> None:
    simulate(draw(seed))


@pytest.mark.slow
def test_a_seed_gives_the_same_run_twice() -> None:
    assert simulate(draw(2)) == simulate(draw(2))


@pytest.mark.parametrize(
    ("algorithm", "wait_seconds"), [("qg-dsgdm", 2.0), ("dpsgd", longest_wait(0.1)), ("relay", 0.0)]
)
@pytest.mark.slow
def test_a_suspended_peer_costs_the_others_at_most_one_deadline(algorithm: str, wait_seconds: float) -> None:
    """The others continue at full speed before the links to the suspended peer break, which takes 3 s, and also afterwards."""
    batch_seconds, pause_seconds = 0.1, 6.0
    options = config(algorithm=algorithm, topology="ring", chunks=1, chunk_seconds=batch_seconds, max_rounds=None)

    async def batches_during_pause(loop: VirtualLoop) -> list[float]:
        cluster = VirtualCluster(Schedule(0, options, starts=(), latency=0.0001, off_loop=False), loop)
        *others, suspended = (cluster.start(i).peer for i in range(options.peers))
        try:
            await asyncio.sleep(3.0)  # the deadline is longer in the first rounds
            before = {peer: peer.runner.totals.samples for peer in others}
            await cluster.inject(Fault(0.0, "pause", suspended.peer, pause_seconds))
            return [(peer.runner.totals.samples - before[peer]) / options.batch_size for peer in others]
        finally:
            await cluster.clean_up()

    expected = (pause_seconds - wait_seconds) / batch_seconds
    assert run_peers(batches_during_pause) == pytest.approx([expected] * 3, abs=3)


@pytest.mark.slow
def test_peers_recover_with_the_control_protocol_of_large_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.members.dissemination.MAX_SMALL", 1)
    simulate(draw(9, "ring-all-reduce"))


@pytest.mark.slow
def test_a_ring_recovers_from_faults() -> None:
    simulate(draw(1000, "ring-all-reduce"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2001, pytest.param(2002, marks=pytest.mark.nightly)])
def test_peers_that_all_reduce_large_gradients_keep_the_model_of_one_machine(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.daemon.step_driver.SMALL_BYTES", 0)
    monkeypatch.setattr("grapevine.tasks.task_steps.LOCAL_BYTES", 0)
    simulate(draw(seed, "shared-batch"))
