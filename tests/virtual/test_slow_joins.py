"""Peers resume and join over slow links, and end by the run's clock. They run in virtual time."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from grapevine.daemon import snapshots
from tests.transport.memory import MemoryDonor
from tests.virtual.gossip.cluster import Fault, Plan, simulate
from tests.virtual.gossip.oracles import PROBLEM, common_model
from tests.virtual.test_final_model import ended, running, until
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow

COPY_SECONDS = 15.0
OPTIONS: dict[str, Any] = {"peers": 2, "chunk_seconds": 1.0, "max_rounds": None, "optimizer": "adamw"}


@pytest.fixture(autouse=True)
def copies(monkeypatch: pytest.MonkeyPatch) -> list[bytearray]:
    """Slow down each copy of a state, and return the list of the finished ones."""
    copy, finished = MemoryDonor.complete_snapshot, []

    async def slowly(donor: MemoryDonor, most: int, timeout: float) -> bytearray:
        state = await copy(donor, most, timeout)
        await asyncio.sleep(COPY_SECONDS)
        finished.append(state)
        return state

    monkeypatch.setattr(MemoryDonor, "complete_snapshot", slowly)
    return finished


@pytest.mark.parametrize(
    ("algorithm", "apart", "num_copies"),
    [("dpsgd", 3, 0), ("ad-psgd", 3, 0), ("dpsgd", 20, 1), ("ring-all-reduce", 3, 1)],
)
@in_virtual_time
async def test_gossip_peers_resume_from_their_own_recent_checkpoints(
    algorithm: str, apart: float, num_copies: int, tmp_path: Path, copies: list[bytearray]
) -> None:
    options = {**OPTIONS, "algorithm": algorithm, "checkpoint": tmp_path, "max_seconds": 16 + apart}
    async with running(**options) as first:
        for i, seconds in enumerate((10, apart)):
            await asyncio.sleep(seconds)
            await first.end(first.current[i])
    async with running(**options) as second:
        peers = await ended(second)
    assert len(copies) == num_copies
    assert ("its own checkpoint" in peers[0].resumed) == (not num_copies)
    assert peers[0].seconds() == pytest.approx(peers[1].seconds(), abs=1.5)


@in_virtual_time
async def test_a_peer_whose_own_checkpoint_lacks_many_steps_catches_up(tmp_path: Path, copies: list[bytearray]) -> None:
    options = {**OPTIONS, "chunks": 1, "chunk_seconds": 0.1, "checkpoint": tmp_path, "max_seconds": 19}
    async with running(**options) as first:
        for i, seconds in enumerate((11, 4)):
            await asyncio.sleep(seconds)
            await first.end(first.current[i])
    async with running(**options) as second:
        old, new = (each.runner.interpreter.catching_up for each in await ended(second))
    assert not copies
    assert old.gives_from > new.gives_from == 0
    assert not old.is_behind


@pytest.mark.parametrize("partition", ["iid", "own"])
def test_scripts_resume_from_their_own_recent_checkpoints(
    partition: str, tmp_path: Path, copies: list[bytearray]
) -> None:
    options = {"algorithm": "dpsgd", "partition": partition, "checkpoint": str(tmp_path)}
    plan = Plan(PROBLEM, options, steps=24)
    assert not simulate(replace(plan, faults=[Fault("stop", i, step) for i, step in enumerate((12, 16, 16))])).finished
    common_model(result := simulate(plan), range(3))
    assert not copies
    assert all(min(each.samples) >= 12 for each in result.scripts)


@pytest.mark.parametrize(("down", "num_copies"), [(1, 0), (10, 1)])
@in_virtual_time
async def test_a_restarted_peer_prefers_a_recent_checkpoint_to_a_slow_copy(
    down: float, num_copies: int, tmp_path: Path, copies: list[bytearray]
) -> None:
    async with running(**OPTIONS, checkpoint=tmp_path, max_seconds=25 + 2 * down) as cluster:
        await asyncio.sleep(10)
        await cluster.end(cluster.current[1])
        await asyncio.sleep(down)
        cluster.start(1)
        peers = await ended(cluster, seconds=18 + down)
    assert len(copies) == num_copies
    assert peers[1].totals.samples


@in_virtual_time
async def test_a_joiner_gets_compact_moments_and_ends_with_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "COMPACT_BYTES", 0)
    async with running(**OPTIONS, max_seconds=25) as cluster:
        await asyncio.sleep(3)
        joiner = cluster.start(2).peer
        await until(lambda: joiner.resumed)
        state = joiner.snapshots._optimizer.state_dict()["state"][0]
        assert not state["exp_avg"].any()
        assert torch.frexp(state["exp_avg_sq"]).mantissa.eq(0.5).all()
        peers = await ended(cluster, seconds=28 - cluster.loop.time())
    assert not any(peer.split for peer in peers)


@pytest.mark.parametrize("wakes_at", [4, 12])
@in_virtual_time
async def test_a_peer_whose_clock_stood_still_ends_with_the_run(wakes_at: float) -> None:
    async with running(**OPTIONS, max_seconds=10) as cluster:
        peer = cluster.current[1].peer
        await asyncio.sleep(1.5)
        with pytest.MonkeyPatch.context() as asleep:
            asleep.setattr(peer.snapshots.clock, "of_others", float)
            peer.snapshots.clock.missed -= 300
            peer._set_time_limit()
            await asyncio.sleep(wakes_at)
        await ended(cluster, seconds=7)
