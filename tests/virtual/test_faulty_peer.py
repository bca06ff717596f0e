"""Real peers in virtual time, one of which computes gradients that are far too large for a while."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from tempfile import TemporaryDirectory
from typing import cast
from unittest.mock import patch

import pytest
import torch

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.robustness.deferral import Deferral
from grapevine.gossip.robustness.quarantine import STREAK
from grapevine.tasks.peer import TaskPeer
from tests.checkpoints.packed import unpack
from tests.daemon.rig import config
from tests.daemon.tasks import NUM_INPUTS, Linear
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import in_virtual_time

USUAL = ("dpsgd", "ring-all-reduce", "relay")
OTHERS = [name for name, kind in ALGORITHMS.items() if kind.screens_updates and name not in USUAL]


@asynccontextmanager
async def running(**options: object) -> AsyncIterator[list[TaskPeer]]:
    chosen = config(chunks=1, chunk_seconds=0.05, max_rounds=100_000, **options)
    cluster = VirtualCluster(Schedule(0, chosen, (), 0.002, False), cast(VirtualLoop, asyncio.get_running_loop()))
    try:
        yield [cluster.start(i).peer for i in range(chosen.peers)]
        for daemon in cluster.daemons:
            daemon.peer.request_stop("the test is over")
        for daemon in cluster.daemons:
            await cluster.end(daemon)
    finally:
        await cluster.clean_up()


async def train(peer: TaskPeer, rounds: int) -> None:
    goal = peer.totals.rounds + rounds
    async with asyncio.timeout(30):
        while peer.totals.rounds < goal:
            await asyncio.sleep(0.05)


def named_by(peer: TaskPeer) -> list[int]:
    return [j for j, held in peer.control.coordination.members.held.items() if held.member.anomaly]


@pytest.mark.parametrize(
    ("options", "healthy_rounds"),
    [
        *(({"algorithm": name, "peers": 3}, 0) for name in USUAL),
        ({"algorithm": "matcha"}, 10),
        ({"optimizer": "adam", "lr": 0.1, "local_steps": 2, "peers": 3}, 10),
        pytest.param({"peers": 12}, 0, marks=pytest.mark.nightly),
        *(pytest.param({"algorithm": name}, 0, marks=pytest.mark.nightly) for name in OTHERS),
    ],
    ids=str,
)
@in_virtual_time
@pytest.mark.slow
async def test_a_faulty_peer_is_named_does_no_harm_and_returns(options: dict[str, object], healthy_rounds: int) -> None:
    async with running(**options) as peers:
        faulty, loss = peers[1], peers[1].replica.task.loss
        await train(faulty, healthy_rounds)
        with patch.object(faulty.replica.task, "loss", lambda *batch: 2000 * loss(*batch)):
            await train(faulty, STREAK + 3 * len(peers))
            assert [named_by(peer) for peer in peers] == [[1]] * len(peers)
            solution = torch.arange(1.0, NUM_INPUTS + 1)
            assert all((peer.runner.master.params[:-1] - solution).norm() < 1.1 * solution.norm() for peer in peers)
            assert peers[0].summary().updates_limited < STREAK <= faulty.summary().updates_limited
            assert (faulty.summary().withheld_fraction > 0.9) != ("optimizer" in options), "Adam's steps stay small"
            assert 1 not in peers[0].control.coordination.sources()
            assert unpack((await faulty.snapshots.take()).numpy().tobytes()).is_quarantined
        async with asyncio.timeout(10):
            while any(map(named_by, peers)):
                await train(faulty, 1)
        assert any("of the updates of peer 1" in each for each in peers[0].fault_watch.summary())


class Restarting(Linear):
    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 1e-6 if samples < 400 else 1.0


@pytest.mark.slow
@in_virtual_time
async def test_a_jump_of_the_common_schedule_limits_nothing() -> None:
    async with running(task=f"{__name__}:Restarting", local_steps=2, straggler=("2=5x",)) as peers:
        with patch.object(Deferral, "scale_down_") as scale_down:
            await train(peers[0], 20)
        scale_down.assert_not_called()
        assert [peer.parts.trainer.samples.dropped for peer in peers] == [0] * len(peers)


@pytest.mark.slow
@in_virtual_time
async def test_the_whole_stale_batches_of_a_straggler_are_no_outliers() -> None:
    async with running(peers=3, straggler=("2=8x",)) as peers:
        with patch.object(Deferral, "scale_down_") as scale_down:
            await train(peers[0], 50)
        scale_down.assert_not_called()
        assert peers[2].parts.trainer.samples.applied > peers[2].parts.trainer.samples.dropped == 0


@pytest.mark.slow
@in_virtual_time
async def test_a_peer_returns_without_the_moments_of_its_faulty_gradients() -> None:
    async with running(optimizer="adam", lr=0.01, local_steps=2, peers=3) as peers:
        faulty, loss = peers[1], peers[1].replica.task.loss
        with patch.object(faulty.replica.task, "loss", lambda *batch: 2000 * loss(*batch)):
            await train(faulty, 18)
        await train(faulty, 18 // 2 + 5)
        healthy, returned = [unpack((await peer.snapshots.take()).numpy().tobytes()) for peer in peers[:2]]
        assert not returned.is_quarantined
        assert returned.optimizer["state"][0]["exp_avg_sq"].sum() < healthy.optimizer["state"][0]["exp_avg_sq"].sum()
        assert (returned.model - healthy.model).norm() < 0.1 * healthy.model.norm()


@pytest.mark.slow
@in_virtual_time
async def test_a_fast_faulty_peer_does_no_harm_before_the_first_batch_of_the_others() -> None:
    async with running(algorithm="ring-all-reduce", peers=3, straggler=("0=60x", "2=60x")) as peers:
        faulty, loss = peers[1], peers[1].replica.task.loss
        with patch.object(faulty.replica.task, "loss", lambda *batch: 2000 * loss(*batch)):
            await train(faulty, 3)
            assert faulty.parts.trainer.samples.dropped > 0
            assert peers[0].runner.master.params.norm() < torch.arange(1.0, NUM_INPUTS + 1).norm()


@pytest.mark.slow
@in_virtual_time
async def test_a_resumed_run_knows_the_sizes_of_the_early_updates() -> None:
    with TemporaryDirectory() as folder:
        peaks = []
        for rounds in (30, 2):
            async with running(peers=3, checkpoint=folder) as peers:
                await train(peers[0], rounds)
                peaks.append([peer.runner.interpreter.screening.history[0] for peer in peers])
    assert peers[0].runner.master.rounds > 30
    assert min(peaks[1]) >= min(peaks[0]) > 0
