"""Tests which links real peers keep, and what they do about a slow one. A batch takes one second of virtual time."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.transport.codec import HEADER_BYTES
from tests.daemon.rig import config
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import in_virtual_time

RANDOM = {"topology": "random-regular", "degree": 3, "random_graph_every": 1}
RING = {"algorithm": "ring-all-reduce"}


@asynccontextmanager
async def training(peers: int, **options: object) -> AsyncIterator[VirtualCluster]:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    values = {"chunks": 2, "chunk_seconds": 0.5, "max_rounds": None, "preset": "lan", **options}
    cluster = VirtualCluster(Schedule(0, config(peers=peers, **values), (), 0.005, False), loop)
    try:
        for peer in range(peers):
            cluster.start(peer)
        await asyncio.sleep(3)
        yield cluster
        assert not loop.errors
    finally:
        await cluster.clean_up()


def most_links(cluster: VirtualCluster) -> int:
    return max(len(daemon.transport.linked()) for daemon in cluster.current.values())


def num_dropped(cluster: VirtualCluster) -> int:
    return sum(len(report.lost) for daemon in cluster.daemons for report, _, _ in daemon.reports.values())


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("closing", ["first", pytest.param("barrier", marks=pytest.mark.nightly)])
@in_virtual_time
@pytest.mark.slow
async def test_a_random_graph_closes_its_unused_links_quietly(closing: str, caplog: pytest.LogCaptureFixture) -> None:
    async with training(12, closing=closing, chunk_seconds=1.0, **RANDOM) as cluster:
        for _ in range(60):
            await asyncio.sleep(0.1)
            assert most_links(cluster) <= 9
            assert not any(each.peer.control.coordination.members.own.broken_links for each in cluster.daemons)
        assert not num_dropped(cluster)
        assert not warnings(caplog)


@in_virtual_time
@pytest.mark.slow
async def test_links_stay_open_if_they_could_not_be_opened_again_in_time() -> None:
    async with training(8, chunk_seconds=0.05, **RANDOM) as cluster:
        for _ in range(10):
            await asyncio.sleep(0.1)
            assert all(len(each.transport.linked()) == 7 for each in cluster.daemons)


@in_virtual_time
@pytest.mark.slow
async def test_no_link_closes_while_a_final_mean_is_pending() -> None:
    async with training(8, **RANDOM) as cluster:
        cluster.current[0].peer.control.publish_loop(num_ended=1)
        await asyncio.sleep(6)
        assert most_links(cluster) == 7


@pytest.mark.parametrize("whole_bytes", [0, 1 << 20])
@in_virtual_time
@pytest.mark.slow
async def test_a_ring_names_its_slow_link_and_starves_nobody(
    whole_bytes: int,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(RingAlgorithm, "whole_bytes", whole_bytes)
    async with training(4, **RING) as cluster:
        monkeypatch.setattr(cluster.current[2].peer.control.ring_watch, "_prints", True)
        cluster.wiring._network(1, 2).bandwidth = 2 * HEADER_BYTES
        await asyncio.sleep(50)
        (warning,) = warnings(caplog)
        assert warning.startswith("the link from peer 1 to peer 2 limits the ring all-reduce")
        assert f"grapevine: warning: {warning}" in capsys.readouterr().err
        samples = [each.peer.totals.samples for each in cluster.daemons]
        assert min(samples) >= 0.85 * max(samples)


@pytest.mark.slow
@in_virtual_time
async def test_a_ring_does_not_blame_a_link_for_a_slow_device(caplog: pytest.LogCaptureFixture) -> None:
    async with training(4, straggler="1=8x", in_flight="drain", **RING):
        await asyncio.sleep(30)
        assert not warnings(caplog)


async def ring_after(cluster: VirtualCluster, seconds: float) -> set[int]:
    """Wait, and return the members of peer 0's ring. Check that they train, with the same model."""
    await asyncio.sleep(seconds)
    views, round = cluster.current[0].peer.runner.interpreter.views, cluster.current[0].peer.control.round
    assert views is not None
    assert views.view is not None
    members = set(views.view.members)
    await asyncio.sleep(2)
    assert all(cluster.current[j].models[round].equal(cluster.current[0].models[round]) for j in members)
    return members


@pytest.mark.parametrize(
    ("peers", "lost"),
    [(8, {3, 4, 5}), (10, {1, 2, 4, 5}), pytest.param(14, {1, 2, 3, 9, 10, 11}, marks=pytest.mark.nightly)],
    ids=["gap", "island", "split"],
)
@in_virtual_time
@pytest.mark.slow
async def test_a_ring_with_four_links_per_peer_closes_around_adjacent_losses(peers: int, lost: set[int]) -> None:
    async with training(peers, **RING) as cluster:
        assert most_links(cluster) == 4
        for peer in lost:
            cluster.kill(cluster.current.pop(peer))
        assert await ring_after(cluster, 2) == cluster.current.keys()
        for daemon in cluster.current.values():
            assert daemon.sums.keys() == set(range(len(daemon.sums))), "no survivor may miss a round"
            assert all(report.num_received >= len(cluster.current) - 1 for report, _, _ in daemon.reports.values())


@in_virtual_time
@pytest.mark.slow
async def test_a_peer_joins_a_ring_in_the_middle_of_a_gap() -> None:
    async with training(8, **RING) as cluster:
        for peer in range(2, 7):
            cluster.kill(cluster.current.pop(peer))
        assert await ring_after(cluster, 6) == {0, 1, 7}
        cluster.start(4)
        assert await ring_after(cluster, 8) == {0, 1, 4, 7}


@in_virtual_time
@pytest.mark.slow
async def test_a_ring_omits_a_peer_while_its_new_link_does_not_come_up() -> None:
    async with training(7, **RING) as cluster:
        cluster.wiring.cut(1, 4)
        for peer in (2, 3):
            cluster.kill(cluster.current.pop(peer))
        assert await ring_after(cluster, 12) == {0, 1, 5, 6}
        cluster.wiring.heal(1, 4)
        assert await ring_after(cluster, 4) == {0, 1, 4, 5, 6}
