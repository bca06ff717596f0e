"""Real peers in virtual time have batches that are longer than `--round-timeout`, and models that are slow to load."""

import asyncio
from typing import cast

import pytest

from grapevine.gossip.core.round import RoundReport
from grapevine.monitoring.report.totals import Totals
from grapevine.system.exit_codes import Fatal
from tests.daemon.rig import config
from tests.virtual.cluster import VirtualCluster
from tests.virtual.gossip.cluster import Plan, simulate
from tests.virtual.gossip.oracles import PROBLEM, common_model
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.test_final_model import ended, running
from tests.virtual.trainer import in_virtual_time


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
@in_virtual_time
async def test_a_batch_that_advances_is_not_cut(algorithm: str) -> None:
    options = {"peers": 3, "algorithm": algorithm, "closing": "barrier", "chunks": 8, "batch_size": 8, "max_rounds": 2}
    async with running(None, **options, chunk_seconds=0.25, straggler=("0=4x",), round_timeout=3.0) as cluster:
        peers = await ended(cluster, seconds=40)
    assert [peer.totals.samples for peer in peers] == [16] * 3
    assert not any(peer.totals.rounds_by_reason.get("timeout") for peer in peers)


@pytest.mark.slow
def test_the_local_steps_of_scripts_are_not_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    reasons: list[str] = []
    add = Totals.add

    def record(totals: Totals, report: RoundReport) -> None:
        reasons.append(report.close_reason)
        add(totals, report)

    monkeypatch.setattr(Totals, "add", record)
    options = {"algorithm": "diloco", "local_steps": 12, "round_timeout": 1.0, "whole_batches": True}
    common_model(simulate(Plan(PROBLEM, options, peers=2, steps=48)), range(2))
    assert reasons
    assert "timeout" not in reasons


@pytest.mark.slow
@pytest.mark.parametrize("appears", [True, False])
@in_virtual_time
async def test_a_peer_that_was_slow_to_load_waits_longer_for_the_others(appears: bool) -> None:
    options = config(peers=2, chunks=1, chunk_seconds=0.2, max_rounds=2, start_timeout=2.0)
    cluster = VirtualCluster(Schedule(0, options, (), 0.01, False), cast(VirtualLoop, asyncio.get_running_loop()))
    try:
        first = cluster.start(0)
        first.peer.allow_for_loading(23.0)
        await asyncio.sleep(8)
        if appears:
            cluster.start(1)
            await ended(cluster)
        else:
            assert first.running is not None
            with pytest.raises(Fatal, match="did not appear within 11 s"):
                await first.running
    finally:
        await cluster.clean_up()
