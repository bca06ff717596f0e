"""Real peers in virtual time end a task with one model, also if some of them fail during the end."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import cast
from unittest import mock

import pytest
import torch
from torch import Tensor

from grapevine.daemon import mean_model
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.members.anomaly import Anomaly
from grapevine.system.exit_codes import Fatal
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.task_end import TaskEnd, pack_integers, unpack_integers
from tests.daemon.rig import config
from tests.daemon.tasks import Linear
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Fault, Schedule
from tests.virtual.trainer import in_virtual_time

KINDS = ("matcha", "ad-psgd", "relay", "sync-sgd", "async-sgd", "ring-all-reduce", "shared-batch")
ALL = [name if name in KINDS else pytest.param(name, marks=pytest.mark.nightly) for name in ALGORITHMS]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mean_model, "PIECE", 3)


@asynccontextmanager
async def running(last: dict[str, object] | None = None, **options: object) -> AsyncIterator[VirtualCluster]:
    """Start a cluster. `last` has other options for the peer with the highest id."""
    options = {"chunks": 1, "chunk_seconds": 0.2, "max_rounds": 4, "round_timeout": 30.0, **options}
    schedule = Schedule(0, config(**options), (), 0.01, False)
    cluster = VirtualCluster(schedule, cast(VirtualLoop, asyncio.get_running_loop()))
    try:
        for i in range(cluster.num_peers - 1):
            cluster.start(i)
        cluster.schedule = replace(schedule, config=config(**options | (last or {})))
        cluster.start(cluster.num_peers - 1)
        yield cluster
        assert not cluster.loop.errors
    finally:
        await cluster.clean_up()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.004)


async def ended(cluster: VirtualCluster, ids: Iterable[int] | None = None, seconds: float = 25) -> list[TaskPeer]:
    """Wait until these peers have exited, and check that they have the same final model. The default time excludes any time-out."""
    daemons = [cluster.current[i] for i in ids or sorted(cluster.current)]
    async with asyncio.timeout(seconds):
        await asyncio.gather(*(each.running for each in daemons if each.running))
    first = daemons[0].peer
    for each in daemons:
        assert each.peer.outcome == first.outcome is not None
        torch.testing.assert_close(each.peer.final_model(), first.final_model(), rtol=0, atol=0)
        await cluster.end(each)
    return [each.peer for each in daemons]


def end_of(cluster: VirtualCluster, peer: int) -> TaskEnd:
    return cluster.current[peer].peer.end


def assert_mean(peers: list[TaskPeer]) -> None:
    weights = torch.tensor([peer.parts.algorithm.state.weight_in_mean for peer in peers])
    mean = weights @ torch.stack([peer.runner.master.params for peer in peers]) / weights.sum()
    torch.testing.assert_close(peers[0].final_model()[0], mean)


@pytest.mark.slow
@pytest.mark.parametrize(
    "limit",
    [{"max_rounds": 4}, pytest.param({"max_samples": 100}, marks=pytest.mark.nightly), {"max_seconds": 1.1}],
    ids=str,
)
@pytest.mark.parametrize("algorithm", ALL)
@in_virtual_time
async def test_all_peers_end_with_the_same_model(algorithm: str, limit: dict[str, object]) -> None:
    options = {"max_rounds": None, "task": "tests.daemon.tasks:Averaged", "straggler": ["2=2x"], **limit}
    async with running(None, algorithm=algorithm, peers=3, **options) as cluster:
        peers = await ended(cluster)
        model, integers = peers[2].final_model()
        if algorithm in ("sync-sgd", "async-sgd"):
            assert torch.equal(model, peers[0].runner.master.params)
        elif algorithm in ("shared-batch", "ring-all-reduce", "slowmo", "diloco"):
            assert torch.equal(model, max(peers, key=lambda peer: peer.runner.master.rounds).runner.master.params)
        else:
            assert_mean(peers)
            assert integers == peers[0].replica.integers


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALL)
@in_virtual_time
async def test_the_target_ends_all_peers_and_is_true_of_the_final_model(algorithm: str) -> None:
    x, y = Linear().train_data()[:]

    async def loss_of(model: Tensor, *_: object) -> float:
        await asyncio.sleep(0.3)
        return float((x @ model[:-1] + model[-1] - y).square().mean())

    async def watch(end: TaskEnd) -> None:
        while end.outcome is None:
            await asyncio.sleep(0.3)
            if end.is_evaluator(lambda each: True):
                await end.check_target(loss_of, 1.0)

    async with running(algorithm=algorithm, peers=3, max_rounds=None, target_loss=60.0) as cluster:
        watching = asyncio.gather(*(watch(end_of(cluster, i)) for i in range(3)))
        peers, _ = await asyncio.gather(ended(cluster), watching)
        assert await loss_of(peers[0].final_model()[0]) <= 60
        assert {peer.stop_reason for peer in peers} == {"target loss 60 reached"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "victims"),
    [
        ({"topology": "ring"}, [0]),
        ({"topology": None}, [0]),
        ({"topology": "ring"}, [1, 3]),
        ({"topology": "star"}, [0]),
        pytest.param({"algorithm": "noloco"}, [0], marks=pytest.mark.nightly),
        pytest.param({"algorithm": "ad-psgd"}, [0, 1], marks=pytest.mark.nightly),
        pytest.param({"algorithm": "relay"}, [1], marks=pytest.mark.nightly),
    ],
    ids=str,
)
@pytest.mark.parametrize("kind", ["kill", "stop"])
@in_virtual_time
async def test_the_survivors_of_a_loss_during_the_mean_average_their_models(
    options: dict[str, object], victims: list[int], kind: str
) -> None:
    async with running(None, peers=5, **options) as cluster:
        await until(lambda: end_of(cluster, 0)._is_transferring)
        for daemon in map(cluster.current.pop, victims):
            if kind == "kill":
                cluster.kill(daemon)
            else:
                daemon.peer.request_stop("SIGTERM")
        peers = await ended(cluster)
        assert_mean(peers)
        assert not any(peer.split for peer in peers)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 2])
@pytest.mark.parametrize("moment", ["survey", pytest.param("pieces", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("fault", ["kill", "pause", "hang"])
@in_virtual_time
async def test_the_end_survives_a_restart_or_a_hung_peer(victim: int, moment: str, fault: str) -> None:
    async with running(topology="ring") as cluster:
        end = end_of(cluster, 1)
        await until(lambda: end._is_transferring if moment == "survey" else end.means.received is not None)
        if fault == "hang":  # its links stay open
            cluster.current.pop(victim).process.is_paused = True
        else:
            await cluster.inject(Fault(0, fault, victim, 3.5 if fault == "pause" else 1.0))
        peers = await ended(cluster, seconds=250 if fault == "hang" else 25)
        assert_mean([peer for peer in peers if fault == "pause" or peer.peer != victim])


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["matcha", "ad-psgd"])
@in_virtual_time
async def test_a_hung_trainer_does_not_prevent_the_end(algorithm: str) -> None:
    async with running(algorithm=algorithm, peers=3, max_rounds=None, max_samples=120) as cluster:
        await until(lambda: cluster.current[0].peer.totals.rounds)
        vars(cluster.current[0].peer.parts.trainer)["_end"] = lambda work: None
        await ended(cluster, seconds=70)


@pytest.mark.slow
@in_virtual_time
async def test_a_hung_optimizer_does_not_prevent_the_end_of_the_others() -> None:
    async with running(algorithm="ad-psgd", peers=4, topology="ring") as cluster:
        await until(lambda: cluster.current[0].peer.totals.rounds)
        with mock.patch.object(
            cluster.current[0].peer.runner, "off_loop", mock.Mock(side_effect=lambda _: asyncio.Future())
        ):
            assert_mean(await ended(cluster, (1, 2, 3), seconds=300))


@pytest.mark.slow
@in_virtual_time
async def test_a_mean_may_take_longer_than_all_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    read = TaskEnd._read

    async def slow_read(end: TaskEnd, place: slice, round: int) -> Tensor:
        await asyncio.sleep(60)
        return await read(end, place, round)

    monkeypatch.setattr(TaskEnd, "_read", slow_read)
    async with running(peers=2) as cluster:
        assert_mean(await ended(cluster, seconds=200))


@pytest.mark.slow
@in_virtual_time
async def test_a_peer_that_is_cut_off_during_the_end_reports_it() -> None:
    async with running() as cluster:
        await until(lambda: end_of(cluster, 0)._is_transferring)
        for j in (1, 2, 3):
            cluster.wiring.cut(0, j)
        assert_mean(await ended(cluster, (1, 2, 3)))
        assert (await ended(cluster, [0]))[0].split


@pytest.mark.slow
@in_virtual_time
async def test_workers_fail_if_their_server_is_lost_during_the_end() -> None:
    async with running(algorithm="async-sgd", peers=3) as cluster:
        await until(lambda: cluster.current[1].peer.state == "finished")
        cluster.kill(cluster.current.pop(0))
        with pytest.raises(Fatal, match="no peer has supplied its final model"):
            await ended(cluster, [1])


@pytest.mark.slow
@in_virtual_time
async def test_a_replica_that_is_not_finite_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as cluster:
        finish = end_of(cluster, 0).finish

        async def spoil() -> None:
            cluster.current[0].peer.runner.master.params[-1] = math.nan
            await finish()

        monkeypatch.setattr(end_of(cluster, 0), "finish", spoil)
        assert_mean((await ended(cluster))[1:])


@pytest.mark.slow
@in_virtual_time
async def test_a_quarantined_replica_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(algorithm="dpsgd") as cluster:
        peer, finish = cluster.current[0].peer, end_of(cluster, 0).finish

        async def spoil() -> None:
            peer.runner.master.params.add_(100)
            end_of(cluster, 0)._publish(anomaly=Anomaly(0, "nonfinite", 0.0, 1))
            await finish()

        monkeypatch.setattr(end_of(cluster, 0), "finish", spoil)
        assert_mean((await ended(cluster))[1:])


@pytest.mark.slow
@in_virtual_time
async def test_a_restart_at_the_limit_computes_the_same_mean(tmp_path: Path) -> None:
    models = []
    for _ in range(2):
        async with running(checkpoint=tmp_path, topology="ring", partition="own") as cluster:
            first, *_ = await ended(cluster)
            models.append(first.final_model()[0])
            assert not first.missing_sites
    assert torch.equal(*models)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "shared-batch", "sync-sgd"])
@pytest.mark.parametrize("partition", ["iid", "own"])
@in_virtual_time
async def test_a_peer_with_a_shorter_time_limit_leaves_unless_it_has_private_data(
    algorithm: str, partition: str
) -> None:
    options = {"peers": 3, "max_rounds": None, "max_seconds": 3.0, "partition": partition}
    async with running({"max_seconds": 1.0}, algorithm=algorithm, **options) as cluster:
        first, _ = await ended(cluster, (0, 1))
        assert (first.seconds() > 2.9, first.missing_sites) == (True, "")
        last = cluster.current[2].peer
        assert last.has_own_limit == (last.outcome is None) == (partition == "iid")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "rounds", "cause"),
    [
        ({"partition": "own"}, 2, "peer 2 (it failed or is unreachable)"),
        ({"partition": "own", "start_timeout": 2.0}, 0, "peer 2 (it never joined)"),
        ({"partition": "own", "min_peers": 2}, 0, ""),
        ({}, 2, ""),
    ],
    ids=str,
)
@in_virtual_time
async def test_a_run_names_the_site_whose_data_it_lacks(options: dict[str, object], rounds: int, cause: str) -> None:
    async with running(None, peers=3, **options) as cluster:
        await until(lambda: cluster.current[2].peer.totals.rounds >= rounds)
        cluster.kill(cluster.current.pop(2))
        for peer in await ended(cluster):
            assert peer.missing_sites.partition(";")[0].removeprefix("the run ended without ") == cause


def test_integer_buffers_are_transferred_exactly() -> None:
    integers = {"mask": torch.eye(3, dtype=torch.bool), "count": torch.tensor(2**62 + 1), "ids": -torch.arange(3).int()}
    torch.testing.assert_close(unpack_integers(pack_integers(integers), integers), integers, rtol=0, atol=0)
