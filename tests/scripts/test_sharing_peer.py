"""Tests the peer of a script that shares its work. The tests report the steps in place of a script."""

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from unittest import mock

import pytest

from grapevine.daemon.base_peer import BoundPorts
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.options.config import SCRIPT, validated
from grapevine.scripts.loader.daemon.loop_link import LoopLink
from grapevine.scripts.sharing_peer import SharingPeer
from grapevine.transport.base import Transport
from grapevine.transport.client import PeerUnreachable
from tests.daemon.rig import grpc_transport
from tests.daemon.test_cluster_monitor import until
from tests.daemon.test_metrics import scrape
from tests.transport.memory import MemoryNetwork
from tests.virtual.trainer import in_virtual_time

CONFIG = validated({"task": SCRIPT, "algorithm": "shared-batch", "peers": 4, "min_peers": 1, "metrics_port": -1})


async def start(
    slot: int, make_transport: Callable[[SharingPeer], Transport], others: Mapping[int, str]
) -> tuple[SharingPeer, LoopLink, asyncio.Task[PeerSummary]]:
    """Start a peer, and wait until it trains. others: the addresses of the running peers."""

    async def addresses(bound: BoundPorts) -> Mapping[int, str]:
        return others

    script = LoopLink(mock.Mock(Connection), lambda has_ended: None)
    peer = SharingPeer(CONFIG, slot, make_transport, script, begins=not others)
    running = asyncio.create_task(peer.run(addresses))
    await until(lambda: peer.state == "training")
    return peer, script, running


@in_virtual_time
async def test_the_figures_contain_all_steps_up_to_the_stop() -> None:
    peer, script, running = await start(0, MemoryNetwork().transport_of, {})
    script.count(3, 24, 0.5)
    await asyncio.sleep(1)
    assert math.isnan(peer.status().train_loss), "the script has reported no loss"
    script.count(2, 16, 0.25, 1.5)
    peer.request_stop("the test is over")
    summary = await running
    assert (summary.chunks, summary.samples, summary.seconds_computing) == (5, 40, 0.75)
    assert summary.seconds_idle == pytest.approx(0.5), "the idle time never falls"
    assert scrape(peer.metrics)["grapevine_round_seconds_count"][()] == 2


@in_virtual_time
async def test_a_restarted_peer_joins_without_an_error_and_free_slots_are_no_neighbours(
    caplog: pytest.LogCaptureFixture,
) -> None:
    network, others = MemoryNetwork(), {0: MemoryNetwork.address(0)}
    first, _, first_runs = await start(0, network.transport_of, {})
    killed, _, running = await start(1, network.transport_of, others)
    await asyncio.sleep(1)
    killed.transport.kill()  # type: ignore[attr-defined]
    killed.request_stop("the test killed it")
    await running
    new, _, running = await start(1, network.transport_of, others)
    await until(lambda: first.num_ready() == 2)
    assert [link.peer for link in first.status().neighbors] == [1]
    peers = scrape(first.metrics)["grapevine_peers"]
    assert (peers["alive",], peers["absent",]) == (2, 0)
    for peer in (first, new):
        peer.request_stop("the test is over")
    await asyncio.gather(first_runs, running)
    assert not [record.message for record in caplog.records if record.levelno >= logging.ERROR]


async def test_a_request_for_the_model_is_refused() -> None:
    peer, _, running = await start(0, grpc_transport, {})
    try:
        async with peer.transport.donor(peer.bound.address, peer.peer) as client:
            with pytest.raises(PeerUnreachable, match="no state to copy"):
                await client.complete_snapshot(0)
    finally:
        peer.request_stop("the test is over")
        await running
