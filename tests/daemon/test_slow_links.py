"""Tests real peers with a slow link, in virtual time."""

import asyncio
from typing import Any

import pytest
import torch
from torch import nn

from grapevine.algorithms import Exchange, GossipAlgorithm, RoundGenerator, gossip_round
from grapevine.assembly.parts import handshake_options
from grapevine.balancing.links import MIN_QUANTIZED
from grapevine.transport.codec import HEADER_BYTES
from grapevine_topology import RoundPlan
from tests.daemon.rig import config
from tests.daemon.tasks import NUM_INPUTS, Linear
from tests.sim.test_slices import D
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import run_peers


class AlsoExplicit(GossipAlgorithm):
    def round(self, plan: RoundPlan) -> RoundGenerator:
        update = yield from gossip_round(self, plan)
        inbox = yield Exchange.swap(plan.neighbors, torch.zeros(1), phase=1)
        return update._replace(lost=inbox.lost)


class Wide(Linear):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(NUM_INPUTS, MIN_QUANTIZED // NUM_INPUTS), nn.AdaptiveAvgPool1d(1))


def train(transfer: float, seconds: float, **options: Any) -> VirtualCluster:
    """Train with batches of one second. After 12 s, a model takes `transfer` seconds on each link of peer 0."""
    chosen = config(chunks=2, chunk_seconds=0.5, max_rounds=None, **options)

    async def main(loop: VirtualLoop) -> VirtualCluster:
        cluster = VirtualCluster(Schedule(0, chosen, (), 0.0005, off_loop=True), loop)
        first, *_ = [cluster.start(i) for i in range(chosen.peers)]
        try:
            await asyncio.sleep(12)
            for j in range(1, chosen.peers):
                for ends in ((0, j), (j, 0)):
                    cluster.wiring._network(*ends).bandwidth = (HEADER_BYTES + first.models[0].nbytes) / transfer
            for daemon in cluster.daemons:
                daemon.reports.clear()
            await asyncio.sleep(seconds)
            for daemon in cluster.daemons:
                assert daemon.peer.state == "training"
                carried, links = daemon.peer.runner.interpreter.carried, 4 if "degree" in options else 2
                assert len(daemon.peer.runner.carrier.inboxes) <= links
                assert len(carried.buffers) <= 2 * links * (2 if "degree" in options else 1)
            cluster._check_exchanges()
        finally:
            await cluster.clean_up()
        return cluster

    return run_peers(main)


def reports_of(cluster: VirtualCluster, peer: int) -> list[Any]:
    return [report for report, _, _ in cluster.daemons[peer].reports.values()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "dpsgd"},
        pytest.param({"algorithm": "matcha", "wire_dtype": "bf16"}, marks=pytest.mark.nightly),
        pytest.param({"algorithm": "choco-sgd"}, marks=pytest.mark.nightly),
        pytest.param(
            {"peers": 8, "topology": "random-regular", "degree": 2, "random_graph_every": 1}, marks=pytest.mark.nightly
        ),
    ],
    ids=["dpsgd", "matcha", "choco-sgd", "random"],
)
def test_a_slow_link_holds_up_no_peer(options: dict[str, Any]) -> None:
    cluster = train(5, 30, **options)
    for peer in range(cluster.num_peers):
        assert sum(report.num_chunks for report in reports_of(cluster, peer)) >= 0.85 * 60
    assert sum(staleness >= 3 for report in reports_of(cluster, 0) for staleness in report.mixed.values()) >= 6


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"closing": "barrier", "peers": 5},
        pytest.param({"algorithm": "qg-dsgdm"}, marks=pytest.mark.nightly),
        pytest.param({"algorithm": "ad-psgd"}, marks=pytest.mark.nightly),
    ],
    ids=["first", "barrier", "qg-dsgdm", "ad-psgd"],
)
def test_a_transfer_may_take_longer_than_the_timeout_for_a_silent_neighbor(options: dict[str, Any]) -> None:
    cluster = train(22, 110, **{"peers": 2, **options})
    for peer in range(cluster.num_peers):
        reports = reports_of(cluster, peer)
        assert not any(report.lost for report in reports)
        assert sum(report.num_received for report in reports) >= 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{}, pytest.param({"wire_dtype": "fp32"}, marks=pytest.mark.nightly)], ids=["quantized", "fp32"]
)
def test_slices_fill_the_link_and_continue_after_a_restart(options: dict[str, Any]) -> None:
    """A model takes ten steps. The restarted peer sends its whole model, and its neighbour a slice."""
    chosen = config(peers=2, task="tests.sim.test_slices:Flat", chunks=1, chunk_seconds=1.0, max_rounds=None, **options)

    async def main(loop: VirtualLoop) -> None:
        cluster = VirtualCluster(Schedule(0, chosen, (), 0.0005, off_loop=True), loop)
        for ends in ((0, 1), (1, 0)):
            cluster.wiring._network(*ends).bandwidth = 4 * D / 10
        first, second = cluster.start(0), cluster.start(1)
        try:
            for is_restarted in (False, True):
                if is_restarted:
                    cluster.kill(second)
                    second = cluster.start(1)
                await asyncio.sleep(70)
                x, y = (each.peer.runner.master.params for each in (first, second))
                y.add_(0.01)
                first.reports.clear()
                await asyncio.sleep(20)
                assert (x - y).abs().max() < 0.001
                reports = [report for report, _, _ in first.reports.values()]
                assert len(reports) >= 19
                assert sum(report.num_received for report in reports) >= 19
                assert all(report.mixed.get(1, 0) <= 1 and not report.lost for report in reports)
                assert reports[-1].bottleneck is not None
                assert reports[-1].bottleneck.exchanges == pytest.approx(12 if options else 2, rel=0.15)
                assert reports[-1].bottleneck.cause == "link" or not options
            assert not loop.errors
        finally:
            await cluster.clean_up()

    run_peers(main)


@pytest.mark.slow
def test_a_peer_that_stops_behind_a_long_queue_has_left_and_is_not_lost() -> None:
    chosen = config(peers=2, chunks=1, chunk_seconds=1.0, max_rounds=None)

    async def main(loop: VirtualLoop) -> None:
        cluster = VirtualCluster(Schedule(0, chosen, (), 0.0005, off_loop=True), loop)
        first, second = cluster.start(0), cluster.start(1)
        try:
            await asyncio.sleep(5.5)
            cluster.wiring.delay(0, 1, 30.0)
            second.process.run(second.peer.request_stop, "the test stops it")
            await asyncio.sleep(5)
            assert not second.transport.linked()
            assert first.peer.control.coordination.departure([1]) == "ended"
            assert not loop.errors
        finally:
            await cluster.clean_up()

    run_peers(main)


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", [None, "fp32"])
def test_shared_batch_quantizes_only_without_a_chosen_format(wire_dtype: str | None) -> None:
    options = {"algorithm": "shared-batch", "partition": "own", "task": f"{__name__}:Wide", "wire_dtype": wire_dtype}
    chosen = config(peers=2, chunks=1, chunk_seconds=1.0, max_rounds=None, **options)

    async def main(loop: VirtualLoop) -> float:
        cluster = VirtualCluster(Schedule(0, chosen, (), 0.0005, off_loop=True), loop)
        for ends in ((0, 1), (1, 0)):
            cluster.wiring._network(*ends).bandwidth = 4 * MIN_QUANTIZED
        first, _ = cluster.start(0), cluster.start(1)
        try:
            await asyncio.sleep(30)
            return first.transport.traffic()[1].bytes_sent / len(first.reports) / MIN_QUANTIZED
        finally:
            await cluster.clean_up()

    assert (run_peers(main) > 3) == (wire_dtype == "fp32")


def test_the_peers_of_shared_batch_must_agree_on_quantization() -> None:
    chosen, default = (handshake_options(config(algorithm="shared-batch", wire_dtype=each)) for each in ("fp32", None))
    assert chosen != default


@pytest.mark.slow
def test_a_plug_in_may_add_an_explicit_exchange_to_a_late_one() -> None:
    reports = reports_of(train(2, 30, algorithm=f"{__name__}:AlsoExplicit", peers=3), 0)
    assert len(reports) >= 8
    assert not any(report.lost for report in reports)
    assert sum(report.num_received for report in reports) >= 8
