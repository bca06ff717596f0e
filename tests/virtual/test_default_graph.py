"""Tests in virtual time that the default graphs of dpsgd keep mixing when peers or links are missing."""

import asyncio
from itertools import combinations

import pytest

from tests.virtual.cluster import VirtualCluster
from tests.virtual.test_healing import check_consensus, start, training
from tests.virtual.trainer import in_virtual_time

SIZES = [pytest.param(8, marks=pytest.mark.slow), *(pytest.param(n, marks=pytest.mark.nightly) for n in (5, 7, 12))]


def ring_of(num_peers: int) -> set[tuple[int, int]]:
    return {(i, j) for i, j in combinations(range(num_peers), 2) if j - i in (1, num_peers - 1)}


def allow_only_the_ring(cluster: VirtualCluster) -> None:
    for pair in set(combinations(range(cluster.num_peers), 2)) - ring_of(cluster.num_peers):
        cluster.wiring.cut(*pair)


def edges(cluster: VirtualCluster, peer: int) -> set[tuple[int, int]]:
    return {*cluster.current[peer].peer.schedule.control_graph(0).edges}


@pytest.mark.parametrize("peers", SIZES)
@in_virtual_time
async def test_hosts_that_reach_only_their_ring_neighbours_begin_and_mix(peers: int) -> None:
    async with training((), peers=peers, topology=None) as cluster:
        allow_only_the_ring(cluster)
        await start(cluster, range(peers))
        await check_consensus(cluster)
        assert all(edges(cluster, i) >= ring_of(peers) for i in range(peers))


@pytest.mark.parametrize(("peers", "closing"), [(8, "barrier"), (9, "first")])
@in_virtual_time
@pytest.mark.nightly
async def test_detours_come_and_go_with_a_firewall(peers: int, closing: str) -> None:
    async with training(range(peers), peers=peers, topology=None, closing=closing) as cluster:
        original = edges(cluster, 0)
        allow_only_the_ring(cluster)
        await asyncio.sleep(8)
        assert all(edges(cluster, i) == original | ring_of(peers) for i in range(peers))
        cluster.kill(cluster.current.pop(3))
        await asyncio.sleep(3)
        await start(cluster, [3])
        await check_consensus(cluster)
        for pair in combinations(range(peers), 2):
            cluster.wiring.heal(*pair)
        await asyncio.sleep(15)
        assert all(edges(cluster, i) == original for i in range(peers))


@pytest.mark.parametrize("peers", SIZES)
@in_virtual_time
async def test_the_graph_heals_and_grows(peers: int) -> None:
    async with training(range(peers), peers=peers, topology=None) as cluster:
        for peer in (1, 2, 4):  # with 8 peers, these are all neighbours of peer 0
            cluster.kill(cluster.current.pop(peer))
        await asyncio.sleep(3)
        await start(cluster, [2, peers])
        await check_consensus(cluster)
