"""Tests that the page of a large cluster is complete, although its peers send their statistics only on request."""

import asyncio
import json
from statistics import mean

import pytest

from grapevine.monitoring.web.cluster_monitor import full_state
from tests.daemon.rig import config
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import run_peers

PEERS = 10


@pytest.mark.slow
def test_a_page_that_opens_late_shows_all_peers_and_their_earlier_losses() -> None:
    async def look(cluster: VirtualCluster) -> None:
        monitors = [cluster.start(i).peer.monitor for i in range(PEERS)]
        own = monitors[0]
        await asyncio.sleep(10.5)
        assert max(row["age"] for row in json.loads(full_state(own))["peers"]) > 5
        await own.refresh()
        curve = own.loss_curve()
        assert len(curve) >= 6
        for point in curve[1:]:
            losses = [min(each.curve.points, key=lambda p: abs(p.seconds - point.seconds)).own for each in monitors]
            assert point[1:4] == pytest.approx((mean(losses), min(losses), max(losses)), rel=1e-5)
        for _ in range(11):
            state = json.loads(full_state(own))
            assert max(row["age"] for row in state["peers"]) < 1.5
            assert len(state["routes"]) == PEERS
            assert state["events"] == []
            await asyncio.sleep(1)
            own.watch()

    async def main(loop: VirtualLoop) -> None:
        options = config(peers=PEERS, topology="ring", closing="barrier", chunks=1, chunk_seconds=2.0, max_rounds=None)
        cluster = VirtualCluster(Schedule(0, options, (), 0.0005, False), loop)
        try:
            await look(cluster)
        finally:
            await cluster.clean_up()

    run_peers(main)
