"""Tests in virtual time that the graph of real peers follows the live members."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path
from typing import Any, cast

import pytest
import torch

from grapevine.launch.slots.start import InvitationAnswer, take_slot
from grapevine.members.records import SLOT_KEPT_SECONDS
from grapevine.system.exit_codes import Fatal
from tests.daemon.rig import config
from tests.transport.rig import KEYRING
from tests.virtual.churn import replace_a_fifth
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import SwitchableTask, in_virtual_time

RANDOM = {"topology": "random-regular", "degree": 2, "random_graph_every": 1}


@asynccontextmanager
async def training(started: Iterable[int], **options: object) -> AsyncIterator[VirtualCluster]:
    small = {"task": "tests.virtual.trainer:SwitchableTask", "chunks": 1, "chunk_seconds": 0.5, "max_rounds": None}
    loop = cast(VirtualLoop, asyncio.get_running_loop())
    cluster = VirtualCluster(Schedule(0, config(**small, **options), (), 0.001, False), loop)
    SwitchableTask.trains = True
    try:
        await start(cluster, started)
        yield cluster
        assert not loop.errors
    finally:
        await cluster.clean_up()


async def start(cluster: VirtualCluster, peers: Iterable[int]) -> None:
    daemons = [cluster.start(i) for i in peers]
    async with asyncio.timeout(15):
        while any(each.peer.state != "training" for each in daemons):
            await asyncio.sleep(0.1)
    await asyncio.sleep(1)


def neighbors(cluster: VirtualCluster, peer: int) -> tuple[int, ...]:
    return cluster.current[peer].peer.schedule.plan(0, peer).neighbors


async def check_consensus(cluster: VirtualCluster) -> None:
    await asyncio.sleep(4)
    SwitchableTask.trains, before = False, cluster._distance()
    async with asyncio.timeout(30):
        while cluster._distance() > max(
            0.02 * before, 1e-6
        ):  # three peers that step first have equal models after each round
            await asyncio.sleep(0.5)
    for i, each in cluster.current.items():
        assert each.peer.control.coordination.connected() == cluster.current.keys() - {i}


@pytest.mark.parametrize(
    "options",
    [
        {"closing": "barrier"},
        {"wire_dtype": "int8"},
        RANDOM,
        *({"algorithm": name, "topology": "ring"} for name in ("matcha", "ad-psgd", "relay")),
    ],
    ids=lambda options: next(iter(options.values())),
)
@in_virtual_time
@pytest.mark.slow
async def test_the_survivors_of_two_kills_reach_consensus(options: dict[str, Any]) -> None:
    async with training(range(6), peers=6, **options) as cluster:
        for peer in (0, 3):
            cluster.kill(cluster.current.pop(peer))
        await check_consensus(cluster)


@in_virtual_time
@pytest.mark.slow
async def test_the_parts_of_a_partition_close_and_merge_again() -> None:
    async with training(range(6), peers=6) as cluster:
        for change, expected in ((cluster.wiring.cut, (1, 2)), (cluster.wiring.heal, (1, 5))):
            for pair in product(range(3), range(3, 6)):
                change(*pair)
            await asyncio.sleep(5)
            assert neighbors(cluster, 0) == expected
        await check_consensus(cluster)


@pytest.mark.slow
@in_virtual_time
async def test_a_peer_returns_between_two_departed_ones() -> None:
    async with training(range(6), peers=6) as cluster:
        for peer in (1, 2, 3):
            await cluster.end(cluster.current.pop(peer))
        await start(cluster, [2])
        await check_consensus(cluster)
        assert neighbors(cluster, 2) == (0, 4)


@pytest.mark.parametrize("started", [(0, 1, 2, 3), (5, 13, 21, 30)])
@in_virtual_time
@pytest.mark.slow
async def test_four_of_32_peers_begin(started: tuple[int, ...]) -> None:
    async with training(started, peers=32, min_peers=4, topology="random-regular") as cluster:
        await check_consensus(cluster)


@pytest.mark.parametrize(
    "options",
    [{"closing": "barrier"}, RANDOM, *({"algorithm": name} for name in ("matcha", "al-dsgd", "relay"))],
    ids=lambda options: next(iter(options.values())),
)
@in_virtual_time
@pytest.mark.slow
async def test_a_cluster_grows_and_outlives_its_first_peers(options: dict[str, Any]) -> None:
    async with training(range(3), peers=3, **options) as cluster:
        assert cluster.current[0].peer.invitation().new_slots[0] == 3
        await start(cluster, (3, 4, 9))
        await asyncio.sleep(2)
        assert list(cluster.current[0].peer.invitation().empty_slots) == [5, 6, 7, 8]
        if options.get("closing") == "barrier":
            assert len({each.peer.parts.algorithm.state.samples_clock for each in cluster.current.values()}) == 1
        assert {each.peer.parts.algorithm.state.num_added for each in cluster.current.values()} == {3}
        for peer in range(3):
            cluster.kill(cluster.current.pop(peer))
        await check_consensus(cluster)
        assert all(each.peer.totals.samples for each in cluster.current.values())


@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "diloco"])
@in_virtual_time
@pytest.mark.slow
async def test_added_peers_take_part_in_the_all_reduce(algorithm: str) -> None:
    async with training(range(2), peers=2, algorithm=algorithm) as cluster:
        await start(cluster, (2, 3, 7))
        await asyncio.sleep(5)
        round = min(max(each.models) for each in cluster.current.values())
        for each in cluster.current.values():
            assert each.reports[round][0].num_received == 4
            assert torch.equal(each.models[round], cluster.current[0].models[round])
        cluster._check_shares()


@in_virtual_time
@pytest.mark.slow
async def test_a_peer_that_is_silent_or_has_stopped_keeps_its_id_while_the_run_can_grow() -> None:
    async with training(range(3), peers=3) as cluster:
        cluster.kill(cluster.current.pop(1))
        await asyncio.sleep(SLOT_KEPT_SECONDS + 10)
        invitation = cluster.current[0].peer.invitation()
        assert ([*invitation.empty_slots], invitation.preferred_slots[0], invitation.preferred_slots[-1]) == ([1], 3, 1)
        cluster.current[2].peer.request_stop("its user has left")
        await asyncio.sleep(10)
        preferred = cluster.current[0].peer.invitation().preferred_slots
        assert (preferred[0], {*preferred[-2:]}) == (3, {1, 2})
        del cluster.current[2]


@in_virtual_time
async def test_a_custom_graph_does_not_grow(tmp_path: Path) -> None:
    (file := tmp_path / "pair.json").write_text("[[0, 1]]")
    async with training(range(2), peers=2, topology=str(file)) as cluster:
        peer = cluster.current[0].peer
        with pytest.raises(Fatal, match="are taken, and Grapevine adds no edges to a custom graph"):
            take_slot("memory:0", InvitationAnswer(KEYRING, peer.status(), peer.invitation()), set(), {})


@pytest.mark.slow
@pytest.mark.parametrize("num_peers", [10, pytest.param(36, marks=pytest.mark.nightly)])
def test_a_fifth_of_the_peers_is_replaced(num_peers: int) -> None:
    """With 36 peers, the barrier merges its messages. The budget for the control traffic is that of 128 peers."""
    result = replace_a_fifth(num_peers, seconds=5)
    assert result.num_agreeing == num_peers
    assert max(result.traffic_before, result.traffic_after) < 960
    assert result.last_loss < 0.1 * result.first_loss
