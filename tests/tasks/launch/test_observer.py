"""Tests how the launcher of `up` averages, evaluates and saves models piece by piece, also with slow, silent and dying peers."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import torch
from rich.console import Console
from safetensors.torch import load_file

from grapevine.monitoring.report.observation import RemoteModel, consensus_distance
from grapevine.monitoring.terminal.live import ProgressView
from grapevine.options.config import validated
from grapevine.system.event_loop import Background
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.launch import launcher as launching
from grapevine.tasks.launch import observer as observing
from grapevine.tasks.launch.launcher import Launcher
from grapevine.tasks.launch.observer import Observer
from grapevine.tasks.launch.remote_replica import RemoteReplica
from grapevine.tasks.launch.replica_service import ReplicaService
from grapevine.tasks.launch.results import Results
from grapevine.tasks.launch.up import LocalRun
from grapevine.training.evaluate import Evaluator
from grapevine.training.model.replica import Replica
from tests.tasks.launch.served_peers import ServedPeer, launcher_of
from tests.tasks.launch.tasks import Signs

SIZE = 50
SUM: Any = Mock(loss=lambda vector, cancelled: float(vector.sum()), busy_seconds=0.0)


@pytest.fixture(autouse=True)
def short_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(observing, "ELEMENTS", 24)
    monkeypatch.setattr(observing, "SILENT_SECONDS", 0.05)
    for name, seconds in (("TICK", 0.005), ("SILENT", 0.05), ("STOP", 0.1), ("ERROR", 0.0)):
        monkeypatch.setattr(launching, f"{name}_SECONDS", seconds)


def constant(*values: float) -> list[ServedPeer]:
    return [ServedPeer(torch.full((SIZE,), value)) for value in values]


def observer_of(launcher: Launcher) -> Observer:
    return Observer(launcher, [], SIZE, 0.0)


def value_of(observer: Observer) -> float:
    mean = observer.mean()
    assert mean is not None
    (value,) = set(mean.tolist())
    return float(value)


def local_run(launcher: Launcher) -> LocalRun:
    view = ProgressView(Console(quiet=True), launcher.config)
    run = LocalRun(Results(launcher.config, view), view)
    run.launcher = launcher
    return run


@pytest.mark.parametrize("count", [2, 7])
async def test_the_pieces_give_the_mean_and_the_distances_and_do_not_grow_with_the_peers(count: int) -> None:
    models = torch.randn(count, SIZE)
    peers = [*map(ServedPeer, models)]
    async with launcher_of(*peers) as launcher:
        seen = await (observer := observer_of(launcher)).observe(SUM, Background())
        await launcher.until(lambda: all(peer.models._held is None for peer in peers))
    torch.testing.assert_close(observer.mean(), mean := models.mean(0))
    assert seen is not None
    assert seen.rounds == 3
    assert seen.consensus_distance == pytest.approx(consensus_distance(models, mean))
    assert observer.final_models()[1].distance == pytest.approx(math.dist(models[1].tolist(), mean.tolist()))
    assert max(each["stop"] - each["start"] for each in peers[0].requests[1:]) * count <= observing.ELEMENTS


async def test_each_model_has_its_weight_also_after_a_peer_has_died() -> None:
    peers = [ServedPeer(torch.full((SIZE,), value), weight=weight) for value, weight in ((8.0, 4), (1.0, 3), (5.0, 1))]
    async with launcher_of(*peers) as launcher:
        assert await (observer := observer_of(launcher)).fetch([0, 1, 2])
        assert value_of(observer) == (4 * 8 + 3 * 1 + 5) / 8
        peers[0].dies_at = lambda request: request.get("start", 0) > 20
        assert await observer.fetch([0, 1, 2])
        assert value_of(observer) == (3 * 1 + 5) / 4


async def test_a_peer_that_dies_in_the_middle_is_in_no_piece_and_the_last_mean_outlives_all_peers() -> None:
    peers = constant(1.0, 2.0, 6.0)
    async with launcher_of(*peers) as launcher:
        observer = observer_of(launcher)
        assert observer.mean() is None
        peers[2].dies_at = lambda request: request.get("start", 0) > 20
        assert await observer.fetch([0, 1, 2])
        assert (observer.answered, value_of(observer)) == ([0, 1], 1.5)
        for peer in peers[:2]:
            peer.model, peer.dies_at = peer.model + 10, peers[2].dies_at
        assert await observer.fetch([0, 1]) is None
        assert (observer.answered, value_of(observer)) == ([0, 1], 1.5)


async def test_a_full_temporary_folder_neither_ends_the_run_nor_leaves_a_mixed_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError))
    async with launcher_of(*(peers := constant(1.0))) as launcher:
        observer = observer_of(launcher)
        for value in (2.0, 3.0):
            peers[0].model.fill_(value)
            await observer.fetch([0])
            assert value_of(observer) == value
        peers[0].dies_at = lambda request: request.get("start", 0) > 20
        await observer.fetch([0])
        assert observer.mean() is None


async def test_the_mean_has_no_quarantined_or_nonfinite_replica() -> None:
    async with launcher_of(*constant(torch.nan, 100.0, 1.0, 3.0)) as launcher:
        observer = observer_of(launcher)
        observer.statuses = [Mock(findings=[Mock(peer=1, verdict="quarantined", text="")], is_behind=False)] * 4
        await observer.fetch(range(4))
    assert value_of(observer) == 2.0


async def test_the_final_model_replaces_the_mean() -> None:
    async with launcher_of(*constant(1.0, 3.0)) as launcher:
        seen = await (observer := observer_of(launcher)).observe(SUM, Background(), holders=[1])
    assert seen is not None
    assert (observer.is_final, seen.loss) == (True, 3.0 * SIZE)
    assert seen.consensus_distance == pytest.approx(SIZE**0.5)


async def test_with_shared_batches_the_newest_model_and_the_state_of_its_peer_count() -> None:
    peers = [ServedPeer(torch.full((SIZE,), float(round)), round) for round in (5, 40)]
    async with launcher_of(*peers, algorithm="shared-batch") as launcher:
        await (observer := observer_of(launcher)).fetch([0, 1])
        assert value_of(observer) == 40
        assert observer.final_models() == dict.fromkeys((0, 1), RemoteModel(None, 0.0))
        assert local_run(launcher)._rank(observer, 1) > local_run(launcher)._rank(observer, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("is_hung", "mean"), [(False, 2.0), (True, 1.0), (None, 1.0)])
async def test_a_long_step_is_awaited_unless_its_peer_hangs_or_is_silent(is_hung: bool | None, mean: float) -> None:
    peers = constant(1.0, 3.0)
    peers[1].is_hung = is_hung
    peers[1].is_free.clear()
    async with launcher_of(*peers) as launcher:
        fetching = asyncio.create_task((observer := observer_of(launcher)).fetch([0, 1]))
        await asyncio.wait([fetching], timeout=0.3 if is_hung is False else None)
        peers[1].is_free.set()
        await fetching
    assert value_of(observer) == mean


@pytest.mark.slow
@pytest.mark.parametrize("is_hung", [False, True, None])
async def test_a_long_stop_is_awaited_unless_its_peer_hangs_or_is_silent(is_hung: bool | None) -> None:
    (peer,) = constant(1.0)
    peer.is_hung = is_hung
    peer.is_free.clear()
    async with launcher_of(peer) as launcher:
        stopping = asyncio.create_task(launcher.end_training("enough", seconds=0.05))
        await asyncio.wait([stopping], timeout=0.3 if is_hung is False else None)
        peer.is_free.set()
        await stopping
        assert bool(launcher.lost()) == (is_hung is not False)


@pytest.mark.slow
async def test_a_run_outlasts_the_silence_of_all_its_peers_until_the_round_timeout() -> None:
    peers = constant(1.0, 3.0)
    for peer in peers:
        peer.is_hung = None
    async with launcher_of(*peers, target_loss=2.0 * SIZE) as launcher:
        training = asyncio.create_task(local_run(launcher).train(observer_of(launcher), SUM))
        await launcher.until(lambda: launcher.children[0].silence > 4 * launching.SILENT_SECONDS)
        assert not training.done()
        peers[0].is_hung = False
        assert "target loss" in await training
    async with launcher_of(peers[1], round_timeout=0.1) as launcher:
        assert "no peer has answered" in await local_run(launcher).train(observer_of(launcher), SUM)


async def test_a_slow_start_of_live_peers_is_no_error() -> None:
    async with launcher_of(*constant(1.0), start_timeout=0.01, round_timeout=0.01) as launcher:
        launcher.children[0].ready_at = None
        waiting = asyncio.create_task(launcher.wait_until_ready())
        await asyncio.wait([waiting], timeout=0.3)
        launcher.children[0].ready_at = 2.0
        assert await waiting == 2.0


async def test_an_error_of_the_task_during_an_evaluation_is_reported_in_one_sentence() -> None:
    async with launcher_of(*constant(1.0)) as launcher:
        with pytest.raises(Fatal, match="ArithmeticError: no flux") as fatal:
            await observer_of(launcher).observe(Mock(loss=Mock(side_effect=ArithmeticError("no flux"))), Background())
    assert fatal.value.code is ExitCode.TASK


async def test_an_unexpected_error_of_the_observer_is_raised() -> None:
    async with launcher_of(*constant(1.0), eval_every=1000.0) as launcher:
        observer = Observer(launcher, [AsyncMock(status=Mock(side_effect=ZeroDivisionError))], SIZE, 0.0)
        with pytest.raises(ZeroDivisionError):
            await local_run(launcher).train(observer, SUM)


def with_replica(value: float) -> ServedPeer:
    """Return a peer whose model and whose counter of batches have this value."""
    replica = Replica(Signs())
    model = torch.full_like(replica.model.vector, value)
    replica.model.integers["norm.num_batches_tracked"].fill_(value)
    return ServedPeer(model, service=ReplicaService(validated({}), replica, lambda: model))


async def test_another_peer_writes_the_whole_file_if_the_first_one_dies_in_the_middle(tmp_path: Path) -> None:
    peers = [with_replica(1), with_replica(2)]
    peers[0].dies_at = lambda request: len(peers[0].requests) > 3
    async with launcher_of(*peers, save=tmp_path / "model") as launcher:
        replica = RemoteReplica(launcher, lambda peer: ())
        with Results(launcher.config, Mock()) as results:
            await asyncio.to_thread(results.save_model, torch.full_like(peers[0].model, 7), {}, replica.pack)
        assert await launcher.until(lambda: launcher.children[0].died, 30)
    saved = load_file(tmp_path / "model")
    assert saved.keys() == Signs().model().state_dict().keys()
    assert saved["norm.num_batches_tracked"] == 2
    assert saved["first.weight"].eq(7).all()


@pytest.mark.slow
async def test_the_model_of_a_peer_is_evaluated_in_its_process() -> None:
    peers = [with_replica(1), with_replica(2)]
    async with launcher_of(*peers) as launcher:
        loss = await asyncio.to_thread(RemoteReplica(launcher, lambda peer: ()).loss, RemoteModel(1, 0.0), bool)
    assert loss == pytest.approx(Evaluator(Replica(Signs()), 2000, 16).loss(peers[1].model), rel=1e-4)
    assert (peers[0].requests, "data" in peers[1].requests[0]) == ([], False)
