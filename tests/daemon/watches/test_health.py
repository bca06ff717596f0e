"""Peers with a hung trainer or a failing checkpoint disk report it, recover, and can be stopped."""

import asyncio
import errno
import json
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from torch import Tensor

from grapevine.checkpoints.checkpoints import CheckpointFolder, files_of
from grapevine.checkpoints.snapshot import read
from grapevine.daemon.watches import health_watch
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.monitoring.report.model_file import pack_model
from grapevine.monitoring.terminal.table import warnings_in
from grapevine.monitoring.web.cluster_monitor import full_state
from grapevine.system.event_loop import Background, first_of
from grapevine.system.stopping import EXIT_SECONDS
from tests.daemon.rig import Rig, config
from tests.daemon.tasks import Linear
from tests.daemon.test_metrics import scrape
from tests.virtual.trainer import in_virtual_time

EVERY_KIND = pytest.mark.parametrize(
    "options",
    [
        *({"algorithm": name} for name in ALGORITHMS),
        {"closing": "barrier"},
        {"closing": "barrier", "local_steps": 2},
        {"closing": "barrier", "algorithm": "ring-all-reduce"},
        {"closing": "barrier", "algorithm": "sync-sgd"},
        {"in_flight": "drain"},
    ],
    ids=lambda options: "-".join(map(str, options.values())),
)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(120):
        while not condition():
            await asyncio.sleep(0.05)


async def start(**options: Any) -> tuple[Rig, list[asyncio.Task[Any]]]:
    """Return a cluster whose last peer has finished two rounds, and the task of each peer."""
    rig = Rig(config(**{"peers": 3, "chunks": 1, "chunk_seconds": 3.0, "max_rounds": None, **options})).build()
    tasks = [asyncio.create_task(peer.run(rig.address_book)) for peer in rig.peers]
    await until(lambda: rig.peers[-1].totals.rounds >= 2)
    return rig, tasks


async def stop(rig: Rig, tasks: list[asyncio.Task[Any]]) -> None:
    for peer in rig.peers:
        peer.request_stop("a test")
    await asyncio.gather(*tasks)


def hang(rig: Rig) -> None:
    """Let the next pass of the last peer never end, in virtual time."""
    vars(rig.peers[-1].parts.trainer)["_end"] = lambda work: None


def problems(rig: Rig) -> list[list[str]]:
    found = [scrape(peer.metrics)["grapevine_unhealthy"] for peer in rig.peers]
    return [[reason for (reason,), value in each.items() if value] for each in found]


@pytest.mark.slow
@EVERY_KIND
@in_virtual_time
async def test_a_stopped_peer_with_a_hung_trainer_saves_its_last_round(options: dict[str, Any], tmp_path: Path) -> None:
    with mock.patch("grapevine.daemon.checkpointing.is_due", return_value=False):
        rig, tasks = await start(checkpoint=tmp_path, **options)
        hang(rig)
        await asyncio.sleep(10)
        rig.peers[2].request_stop("a test")
        await asyncio.wait_for(tasks[2], EXIT_SECONDS)
        await stop(rig, tasks)
    assert max(read(file).round for file in files_of(tmp_path, 2)) == rig.peers[2].runner.master.rounds


@pytest.mark.slow
@in_virtual_time
async def test_a_stop_does_not_wait_for_a_long_step_during_which_the_peer_has_mixed(tmp_path: Path) -> None:
    with (
        mock.patch("grapevine.daemon.checkpointing.is_due", return_value=False),
        mock.patch("grapevine.gossip.exchange.slices.short_seconds", return_value=-1.0),
    ):
        rig, tasks = await start(checkpoint=tmp_path, chunk_seconds=40.0)
        await asyncio.sleep(10)
        assert rig.peers[2].runner.interpreter.exchanger.completed
        rig.peers[2].request_stop("a test")
        await asyncio.wait_for(tasks[2], 10)
        await stop(rig, tasks)
    assert [read(file).round for file in files_of(tmp_path, 2)] == [2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "matcha"},
        pytest.param({"algorithm": "relay"}, marks=pytest.mark.nightly),
        pytest.param({"in_flight": "drain"}, marks=pytest.mark.nightly),
    ],
    ids=str,
)
@in_virtual_time
async def test_a_peer_with_a_hung_trainer_is_reported_and_ends_with_the_run(options: dict[str, Any]) -> None:
    rig, tasks = await start(round_timeout=10, max_samples=300, **options)
    hang(rig)
    await until(lambda: rig.peers[2].health.problems)
    assert problems(rig) == [[], [], ["trainer_hung"]]
    await asyncio.wait_for(asyncio.gather(*tasks), 600)
    assert rig.peers[2].final_model()[0].equal(rig.peers[1].final_model()[0])


async def test_a_wait_for_a_hung_evaluation_ends() -> None:
    background, may_end = Background(), threading.Event()
    with pytest.raises(TimeoutError):
        await first_of(background.run(lambda _: may_end.wait()), background.until_hung(0.01))
    may_end.set()
    await until(lambda: background.current_work() is None)


@pytest.mark.slow
async def test_a_hung_optimizer_is_reported_until_it_recovers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_watch, "CHECK_SECONDS", 0.02)
    monkeypatch.setattr(health_watch, "HangDetector", lambda _, make=health_watch.HangDetector: make(0.2))  # type: ignore[attr-defined]
    monkeypatch.setattr("grapevine.daemon.round_runner.INLINE", 0)
    rig, tasks = await start(peers=2, chunk_seconds=0.02, closing="barrier")
    may_run, peer = threading.Event(), rig.peers[1]
    step = asyncio.create_task(peer.runner.off_loop(may_run.wait))
    try:
        await until(lambda: "its optimizer has made no progress" in peer.health.problems.get("trainer_hung", ""))
    finally:
        may_run.set()
    await step
    await until(lambda: not peer.health.problems)
    await stop(rig, tasks)


@pytest.mark.slow
async def test_hung_threads_are_reported_until_they_recover_and_do_not_block_saving(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(health_watch, "CHECK_SECONDS", 0.02)
    monkeypatch.setattr(health_watch, "HangDetector", lambda _, make=health_watch.HangDetector: make(0.2))  # type: ignore[attr-defined]
    monkeypatch.setattr("grapevine.tasks.peer.TRAINER_SECONDS", 0.1)
    rig, tasks = await start(peers=2, chunk_seconds=0.02, closing="barrier", metrics_eval_every=0.02)
    may_run, peer = threading.Event(), rig.peers[1]

    healthy_loss = Linear.loss

    def loss(task: Linear, outputs: Tensor, targets: Tensor) -> Tensor:
        if task is peer.replica.task:
            may_run.wait()
        return healthy_loss(task, outputs, targets)

    # Patch the class, because a running evaluation undoes all changes to the task object.
    monkeypatch.setattr(Linear, "repeatable", True)  # in one process, both peers would need the same generators
    monkeypatch.setattr(Linear, "loss", loss)
    try:
        await until(lambda: problems(rig) == [[], ["trainer_hung", "evaluation_hung"]])
        assert "peer 1: its trainer has made no progress" in warnings_in([peer.status()])[1]
        await until(lambda: json.loads(full_state(rig.peers[0].monitor))["peers"][1]["problems"])
        may_run.set()
        await until(lambda: problems(rig) == [[], []])
        assert "peer 1: its training makes progress again" in caplog.text
        may_run.clear()
        await until(lambda: "trainer_hung" in peer.health.problems)
        await stop(rig, tasks)
        assert peer.health.problems, "a stop is no recovery"
        packed = pack_model(peer.config, peer.replica, peer.final_model()[0], {})
        await asyncio.wait_for(asyncio.to_thread(list, packed.pieces), 60)
    finally:
        may_run.set()


@pytest.mark.slow
@in_virtual_time
async def test_training_survives_a_full_disk_and_a_stop_survives_a_hung_one(tmp_path: Path) -> None:
    rig, tasks = await start(peers=2, checkpoint=tmp_path, checkpoint_every=3)
    with mock.patch.object(CheckpointFolder, "write", side_effect=OSError(errno.ENOSPC, "No space left")):
        await asyncio.sleep(10)
        assert problems(rig) == [["checkpoint_failed"]] * 2
        assert "No space left" in warnings_in([rig.peers[0].status()])[0]
    await asyncio.sleep(10)
    assert problems(rig) == [[], []]
    with mock.patch("grapevine.daemon.checkpointing.detached", side_effect=lambda *_: asyncio.sleep(70)):
        await asyncio.sleep(68)
        assert problems(rig) == [["checkpoint_old"]] * 2
        assert 67 < scrape(rig.peers[0].metrics)["grapevine_checkpoint_age_seconds"][()] < 75
        await asyncio.sleep(15)
        assert problems(rig) == [[], []]
        await asyncio.wait_for(stop(rig, tasks), EXIT_SECONDS)
    await asyncio.sleep(70)


BLOCKED = """
import signal, threading
from grapevine.system.event_loop import handling_stops, run_loop
from grapevine.system.stopping import exit_after_sigterm

async def main():
    with handling_stops(print, print):
        exit_after_sigterm(0.01)
        signal.raise_signal(signal.SIGTERM)
        threading.Event().wait()

run_loop(main())
"""


@pytest.mark.processes
def test_sigterm_ends_a_process_whose_event_loop_is_blocked() -> None:
    done = subprocess.run([sys.executable, "-c", BLOCKED], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 143
    assert "did not stop within" in done.stderr
