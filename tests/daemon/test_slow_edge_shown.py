"""Tests what the metrics and the page show of a slow edge. Real peers run in virtual time."""

import asyncio
from pathlib import Path

import pytest

from grapevine.members.digest import ALONE_ROUNDS
from grapevine.transport.codec import HEADER_BYTES
from tests.daemon.rig import config
from tests.daemon.test_cluster_monitor import log_of, page_of
from tests.daemon.test_metrics import scrape
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import run_peers

pytestmark = pytest.mark.slow


def start(loop: VirtualLoop, topology: str = "ring") -> VirtualCluster:
    """Start three peers. A round takes 1 s, and a transfer on the edges of peer 0 takes 7.5 s, so it ends in its eighth round."""
    options = config(
        peers=3, topology=topology, max_rounds=None, chunks=1, chunk_seconds=1.0, preset="lan", mixing_order="mix-first"
    )
    cluster = VirtualCluster(Schedule(0, options, (), 0.0005, False), loop)
    peers = [cluster.start(number).peer for number in range(3)]
    for ends in ((0, 1), (1, 0), (0, 2), (2, 0)):
        cluster.wiring._network(*ends).bandwidth = (HEADER_BYTES + peers[0].runner.master.params.nbytes) / 7.5
    return cluster


def test_slow_edges_show_their_rate_and_staleness_and_give_no_cause_for_an_alert() -> None:
    async def main(loop: VirtualLoop) -> None:
        cluster = start(loop)
        peers = [daemon.peer for daemon in cluster.daemons]
        try:
            for _ in range(12):
                await asyncio.sleep(3)
                for found in (scrape(peer.metrics) for peer in peers):
                    assert found["grapevine_rounds_alone"][()] == 0
                    assert found["grapevine_peers"]["alive",] == 3
                    assert found["grapevine_round_age_seconds"][()] < 2
                    assert not any(found["grapevine_neighbor_missed_payloads_total"].values())
            found = scrape(peers[1].metrics)
            assert found["grapevine_neighbor_exchanges_total"] == {("0",): 4, ("2",): peers[1].totals.rounds}
            assert found["grapevine_neighbor_staleness_rounds_sum"] == {("0",): 4 * 7, ("2",): 0}
            page = page_of(peers[1])
            for links, rounds in (page["routes"], [8, 8, 1]), (page["links"], [8, 1]):
                assert [1 / link["exchange_rate"] for link in links] == pytest.approx(rounds, rel=0.1)
                assert [link["staleness"] + 1 for link in links] == rounds
            assert "straggler" not in log_of(peers[1])
        finally:
            await cluster.clean_up()

    run_peers(main)


@pytest.mark.parametrize("has_own_graph", [False, True])
def test_a_peer_is_alone_only_when_its_slow_neighbour_is_lost_too(has_own_graph: bool, tmp_path: Path) -> None:
    (graph := tmp_path / "graph.json").write_text("[[0, 1], [1, 2], [0, 2]]")

    async def main(loop: VirtualLoop) -> None:
        cluster = start(loop, str(graph) if has_own_graph else "ring")
        try:
            await asyncio.sleep(2)
            for lost, is_alone in (2, False), (0, True):
                cluster.kill(cluster.current[lost])
                seen = []
                for _ in range(16):
                    await asyncio.sleep(1)
                    seen.append(cluster.current[1].peer.totals.rounds_alone)
                assert (max(seen) >= ALONE_ROUNDS) == is_alone, seen
        finally:
            await cluster.clean_up()

    run_peers(main)
