"""Tests that a cluster continues from its checkpoints when it is started again after an interruption. The peers run in virtual time."""

import asyncio
import errno
import itertools
import logging
import math
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor

from grapevine.checkpoints.checkpoints import KEPT, CheckpointFile, CheckpointFolder, files_of
from grapevine.checkpoints.notes import has_ended, record_end
from grapevine.checkpoints.snapshot import read
from grapevine.daemon.checkpointing import Checkpointing, check_checkpoints, is_due
from grapevine.members.records import Member, invalid_member_field
from grapevine.system.exit_codes import ConfigError
from tests.daemon.rig import Rig, config
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import run_peers

ROUNDS = 8
#: Algorithms in which each peer has its own rounds.
WITHOUT_ROUNDS = ("ad-psgd", "async-sgd", "relay", "shared-batch")


def settings(folder: Path | None, **values: Any) -> dict[str, Any]:
    """Return the options of a short run in which each peer writes a checkpoint after every round.

    folder: the folder for the checkpoints. None: the peers write none."""
    barrier = "none" if values.get("algorithm") in WITHOUT_ROUNDS else "barrier"
    written = {} if folder is None else {"checkpoint": folder, "checkpoint_every": 0.02}
    usual = {"peers": 3, "chunks": 1, "closing": barrier, "max_rounds": ROUNDS, "chunk_seconds": 0.04}
    return {**usual, **written, **values}


def train(configs: Mapping[int, Any] | None = None, **values: Any) -> tuple[Rig, list[Tensor]]:
    """Run a cluster until it finishes. Return the cluster, and the final model of each peer.

    configs: the options of single peers, if they differ from `values`."""

    async def run(loop: VirtualLoop) -> Rig:
        rig = Rig(config(**values), configs={peer: config(**own) for peer, own in (configs or {}).items()})
        await rig.run()
        return rig

    rig = run_peers(run)
    return rig, [peer.runner.master.params for peer in rig.peers]


def first_rounds(rig: Rig) -> list[int]:
    return [peer.runner.totals.first_round for peer in rig.peers]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "more"),
    [
        ("ring-all-reduce", {"optimizer": "momentum"}),
        ("dpsgd", {"optimizer": "adamw", "task": "tests.daemon.tasks:Normalized"}),
        ("matcha", {"local_steps": 2, "optimizer": "momentum"}),
        ("slowmo", {}),
        ("diloco", {"optimizer": "adamw"}),
        ("noloco", {"topology": "complete"}),
        ("qg-dsgdm", {}),
        ("al-dsgd", {}),
        ("sync-sgd", {"optimizer": "momentum"}),
        ("dpsgd", {"wire_dtype": "int8"}),
        ("choco-sgd", {"wire_dtype": "top-k:0.3"}),
        ("gradient-tracking", {}),
    ],
)
def test_a_run_that_is_killed_and_resumed_ends_with_the_same_bits(
    algorithm: str, more: Mapping[str, object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.checkpoints.checkpoints.KEPT", ROUNDS)
    values = settings(tmp_path, algorithm=algorithm, lr=0.01, **more)
    _, whole = train(**values)
    for peer in range(3):  # now the folder looks as if all peers had been killed in round 5 or 6
        for file in files_of(tmp_path, peer):
            if read(file, values=False).round > 5 + peer % 2:
                file.unlink()
    second, resumed = train(**values)
    assert first_rounds(second) == [5] * 3
    assert all("from its own checkpoint" in peer.resumed for peer in second.peers)
    for before, after in zip(whole, resumed, strict=True):
        assert torch.equal(before, after)


def stop_in_round(round: int, delays: Sequence[float], **values: Any) -> None:
    """Stop each peer twice, some seconds after the first one has begun this round. No periodic checkpoints are written."""

    async def run(loop: VirtualLoop) -> None:
        rig = Rig(config(**values)).build()
        running = asyncio.create_task(rig.run())
        while rig.peers[0].runner.master.rounds < round:
            await asyncio.sleep(0.01)
        for peer, delay in [*zip(rig.peers, delays, strict=True)] * 2:
            loop.call_later(delay, peer.request_stop, "a test")
        await running

    with mock.patch("grapevine.daemon.checkpointing.is_due", return_value=False):
        run_peers(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [
        {"algorithm": "dpsgd"},
        {"algorithm": "ring-all-reduce"},
        {"algorithm": "shared-batch", "chunk_seconds": 8.0},
        {"algorithm": "sync-sgd"},
        {"algorithm": "gradient-tracking", "optimizer": "sgd"},
        {"algorithm": "dpsgd", "local_steps": 2},
    ],
    ids=lambda more: "-".join(map(str, more.values())),
)
def test_a_stop_in_a_long_round_loses_no_finished_round(more: Mapping[str, object], tmp_path: Path) -> None:
    values = {"chunk_seconds": 4.0, "max_rounds": 5, "optimizer": "momentum", "preset": "wan", **more}
    _, whole = train(**settings(None, **values))
    stop_in_round(2, [0.1] * 3, **settings(tmp_path, **values))
    second, resumed = train(**settings(tmp_path, **values))
    assert first_rounds(second) == [4 if "local_steps" in more else 2] * 3
    torch.testing.assert_close(resumed, whole)


@pytest.mark.slow
def test_peers_that_are_stopped_a_round_apart_save_a_common_round(tmp_path: Path) -> None:
    _, whole = train(**settings(None, chunk_seconds=0.4))
    stop_in_round(2, [0.1, 0.1, 0.5], **settings(tmp_path, chunk_seconds=0.4))
    second, resumed = train(**settings(tmp_path, chunk_seconds=0.4))
    assert first_rounds(second) == [4] * 3
    assert all(map(torch.equal, resumed, whole, strict=True))


@pytest.mark.slow
def test_a_resumed_run_with_smaller_batches_continues_from_its_own_last_round(tmp_path: Path) -> None:
    """The second run has smaller batches than the first one. The name of a checkpoint contains the number of samples so far. If this number
    decreased in the second run, the third run would continue from an older checkpoint."""
    train(**settings(tmp_path, batch_size=8, closing="first"))
    train(**settings(tmp_path, batch_size=4, closing="first", max_rounds=ROUNDS + 4))
    third, _ = train(**settings(tmp_path, batch_size=4, closing="first", max_rounds=ROUNDS + 5))
    assert first_rounds(third) == [ROUNDS + 4] * 3


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["ad-psgd", "async-sgd"])
def test_a_cluster_without_common_rounds_continues_with_its_newest_model(algorithm: str, tmp_path: Path) -> None:
    values = settings(tmp_path, algorithm=algorithm, optimizer="momentum", lr=0.01)
    first, _ = train(**values)
    saved = [int(file.stem) for peer in range(3) for file in files_of(tmp_path, peer)]
    second, _ = train(**values)
    for peer in second.peers:
        newest = int(files_of(tmp_path, peer.peer)[-1].stem) if algorithm == "ad-psgd" else max(saved)
        assert peer.status().samples_clock >= newest > 0
    assert max(peer.status().samples_clock for peer in second.peers) >= max(saved)
    source = "its own checkpoint" if algorithm == "ad-psgd" else "the checkpoint of peer"
    assert f"from {source}" in second.peers[1].resumed
    assert first.peers[1].resumed == ""


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", WITHOUT_ROUNDS)
def test_the_limit_of_rounds_counts_the_whole_run(algorithm: str, tmp_path: Path) -> None:
    values = settings(tmp_path, algorithm=algorithm, lr=0.01)
    train(**values)
    second, _ = train(**{**values, "max_rounds": ROUNDS + 3})
    assert second.peers[0].status().round == ROUNDS + 3
    assert second.peers[0].runner.totals.rounds <= 4
    third, _ = train(**{**values, "max_rounds": ROUNDS + 3})
    assert third.peers[0].runner.totals.rounds <= 1
    values.update(max_rounds=None, max_samples=1)
    fourth, _ = train(**values)
    assert fourth.peers[0].runner.totals.rounds == 0


@pytest.mark.slow
def test_a_run_that_is_stopped_continues_in_the_same_round(tmp_path: Path) -> None:
    values = settings(tmp_path, closing="first", checkpoint_every=1000, max_rounds=None)

    async def run(loop: VirtualLoop) -> list[int]:
        rig = Rig(config(**values))
        running = asyncio.create_task(rig.run())
        await asyncio.sleep(3.0)
        for peer in rig.peers:
            peer.request_stop("a test")
            await asyncio.sleep(0.1)
        await running
        return [peer.runner.master.rounds for peer in rig.peers]

    stopped = run_peers(run)
    rig, _ = train(**{**values, "max_rounds": max(stopped) + 2})
    assert first_rounds(rig) == [max(stopped)] * 3


@pytest.mark.slow
def test_a_peer_that_has_lost_its_disk_receives_the_newest_checkpoint_of_another(tmp_path: Path) -> None:
    values = settings(tmp_path, algorithm="ring-all-reduce", optimizer="momentum")
    train(**values)
    shutil.rmtree(tmp_path / "peer-2")
    rig, models = train(**{**values, "max_rounds": ROUNDS + 2})
    assert first_rounds(rig) == [ROUNDS] * 3
    assert all(torch.equal(models[0], model) for model in models)


@pytest.mark.slow
def test_a_cluster_continues_with_more_peers(tmp_path: Path) -> None:
    train(**settings(tmp_path, peers=2))
    rig, _ = train(**settings(tmp_path, max_rounds=ROUNDS + 2))
    assert first_rounds(rig) == [ROUNDS] * 3


@pytest.mark.slow
def test_a_checkpoint_that_fails_to_restore_is_skipped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    values = settings(tmp_path, peers=2)
    train(**values)
    snapshot = read(newest := files_of(tmp_path, 0)[-1])
    newest.write_bytes(replace(snapshot, model=snapshot.model * math.nan).layout().pack().numpy().tobytes())
    rig, _ = train(**values)
    assert f"{newest} holds a model with NaN or infinite values; it is not used" in caplog.text
    assert first_rounds(rig) == [ROUNDS - 1] * 2


@pytest.mark.slow
def test_a_truncated_checkpoint_is_skipped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    values = settings(tmp_path, peers=2)
    train(**values)
    newest = files_of(tmp_path, 0)[-1]
    newest.write_bytes(newest.read_bytes()[:-100])
    with caplog.at_level(logging.WARNING, "grapevine.checkpoint"):
        rig, _ = train(**values)
    assert f"{newest} is truncated or damaged; it is not used" in caplog.text
    assert first_rounds(rig) == [ROUNDS - 1] * 2


def test_a_run_does_not_begin_anew_if_all_its_checkpoints_are_damaged(tmp_path: Path) -> None:
    checkpoints = CheckpointFolder(tmp_path, 0)
    for clock in (8, 16):
        checkpoints.write(torch.zeros(8, dtype=torch.uint8), clock)
    checkpoints.close()
    sentence = "--resume: no checkpoint in .* can be used: .*16.safetensors is truncated or damaged; .*--resume never"
    chosen, found = config(resume=str(tmp_path)), config(checkpoint=tmp_path)
    with pytest.raises(ConfigError, match=sentence):
        Checkpointing(chosen, 1, "fingerprint")
    for options in (chosen, found):
        with pytest.raises(ConfigError, match=sentence):
            check_checkpoints(options, "fingerprint")
    # Other machines may still have the state of the run.
    started = Checkpointing(found, 1, "fingerprint")
    assert not started.found
    started.close()
    # No peer of this run reads the checkpoints of peer 99.
    (tmp_path / "peer-0").rename(tmp_path / "peer-99")
    with pytest.raises(ConfigError, match=r"there is no checkpoint in .* of a peer from 0 to"):
        check_checkpoints(chosen, "fingerprint")


@pytest.mark.slow
def test_a_full_disk_does_not_end_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fsync(file: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("os.fsync", fsync)
    with caplog.at_level(logging.WARNING, "grapevine.checkpoint"):
        rig, _ = train(**settings(tmp_path, peers=2))
    assert all(peer.runner.totals.rounds == ROUNDS for peer in rig.peers)
    assert caplog.text.count("No space left on device; training continues") == 2, "once for each peer"
    assert not files_of(tmp_path, 0)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small disk")
def test_a_small_disk_keeps_the_newest_checkpoints(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    train(**settings(tmp_path, peers=3))  # the mount hides these files
    pages = -(-files_of(tmp_path, 0)[-1].stat().st_size // 4096)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={7 * 4 * pages}k", "tmpfs", tmp_path], check=True)
    try:
        with caplog.at_level(logging.WARNING, "grapevine.checkpoint"):
            rig, _ = train(**settings(tmp_path, peers=3))
        found = [[read(file).round for file in files_of(tmp_path, peer)] for peer in range(3)]
    finally:
        subprocess.run(["umount", tmp_path], check=True)
    assert all(peer.runner.totals.rounds == ROUNDS for peer in rig.peers)
    assert 0 < sum(map(len, found)) < 3 * KEPT
    assert max(map(max, filter(None, found))) == ROUNDS


@pytest.mark.slow
def test_resume_never_keeps_the_old_checkpoints_in_another_folder(tmp_path: Path) -> None:
    values = settings(tmp_path, peers=2)
    train(**values)
    old = [file.name for file in files_of(tmp_path, 1)]
    rig, _ = train(**{**values, "resume": "never", "max_rounds": 2})
    assert first_rounds(rig) == [0, 0]
    assert sorted(file.name for file in (tmp_path / "peer-1-old-1").glob("*.safetensors")) == old


@pytest.mark.slow
def test_checkpoints_that_not_all_peers_have_are_kept_and_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    values = settings(tmp_path, peers=2)
    train(**values)
    for newest in files_of(tmp_path, 1)[1:]:
        newest.unlink()  # as if peer 1 had died, and peer 0 had trained on
    later = {file.name: file.read_bytes() for file in files_of(tmp_path, 0)[1:]}
    with caplog.at_level(logging.WARNING, "grapevine.checkpoint"):
        rig, _ = train(**values)
    assert first_rounds(rig) == [ROUNDS - 2] * 2
    aside = tmp_path / "peer-0-old-1"
    assert {file.name: file.read_bytes() for file in aside.glob("*.safetensors")} == later
    assert f"they were moved to {aside}" in caplog.text


@pytest.mark.slow
def test_a_run_can_start_from_a_checkpoint_of_another_run(tmp_path: Path) -> None:
    train(**settings(tmp_path, peers=2))
    file = files_of(tmp_path, 0)[-1]
    values = settings(None, run="second", algorithm="ring-all-reduce", resume=str(file), max_rounds=ROUNDS + 2)
    rig, models = train(**values)
    assert first_rounds(rig) == [ROUNDS] * 3
    assert torch.equal(models[0], models[2])


@pytest.mark.slow
def test_a_peer_without_checkpoints_begins_with_the_state_of_the_others(tmp_path: Path) -> None:
    train(**settings(tmp_path, algorithm="ring-all-reduce"))
    values = {"algorithm": "ring-all-reduce", "max_rounds": ROUNDS + 2}
    rig, models = train({1: settings(None, **values)}, **settings(tmp_path, **values))
    assert first_rounds(rig) == [ROUNDS] * 3
    assert torch.equal(models[0], models[1])


@pytest.mark.slow
def test_a_run_with_another_name_begins_anew_and_keeps_the_checkpoints(tmp_path: Path) -> None:
    train(**settings(tmp_path, peers=2))
    old = [file.name for file in files_of(tmp_path, 1)]
    rig, _ = train(**settings(tmp_path, peers=2, run="second"))
    assert first_rounds(rig) == [0, 0]
    assert sorted(file.name for file in (tmp_path / "peer-1-old-1").glob("*.safetensors")) == old


@pytest.mark.slow
def test_a_checkpoint_of_another_model_or_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    train(**settings(tmp_path, peers=2))
    with pytest.raises(ConfigError, match=r"has a different model, of task tests.daemon.tasks:Linear"):
        train(**settings(tmp_path, peers=2, task="tests.daemon.tasks:Wider"))
    newest = files_of(tmp_path, 1)[-1]
    newest.write_bytes(newest.read_bytes().replace(b'"format": "1"', b'"format": "9"'))
    with pytest.raises(ConfigError, match=rf"--resume: {newest} has format 9, .*; update Grapevine"):
        train(**settings(tmp_path, peers=2))
    with pytest.raises(ConfigError, match=r"there is no checkpoint in .*elsewhere"):
        train(**settings(tmp_path, peers=2, resume=str(tmp_path / "elsewhere")))


def test_on_a_full_disk_a_checkpoint_takes_the_space_of_the_oldest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fsync(file: int) -> None:
        if sum(len(files_of(tmp_path, peer)) for peer in range(2)) > 2:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    folders = [CheckpointFolder(tmp_path, peer) for peer in range(2)]
    for clock in (8, 16):
        folders[0].write(torch.zeros(8, dtype=torch.uint8), clock)
    folders[1].write(torch.zeros(8, dtype=torch.uint8), 8)
    monkeypatch.setattr("os.fsync", fsync)
    folders[0].write(torch.zeros(8, dtype=torch.uint8), 24)
    assert [int(file.stem) for file in files_of(tmp_path, 0)] == [16, 24]
    with pytest.raises(OSError, match="No space left"):
        folders[1].write(torch.zeros(8, dtype=torch.uint8), 16)
    assert [int(file.stem) for file in files_of(tmp_path, 1)] == [8]
    for folder in folders:
        folder.close()


def test_a_process_that_was_killed_leaves_no_unfinished_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Killed(BaseException):
        pass

    def fsync(file: int) -> None:
        raise Killed

    monkeypatch.setattr("os.fsync", fsync)
    with closing(CheckpointFolder(tmp_path, 0)) as folder:
        with pytest.raises(Killed):
            folder.write(torch.zeros(8, dtype=torch.uint8), 8)
        assert any(folder.path.iterdir())
    with closing(CheckpointFolder(tmp_path, 0)) as folder:
        assert not any(folder.path.iterdir())


def test_the_last_checkpoints_are_kept(tmp_path: Path) -> None:
    with closing(CheckpointFolder(tmp_path, 3)) as folder:
        for clock in (8, 16, 200, 1000, 30_000):
            folder.write(torch.zeros(8, dtype=torch.uint8), clock)
    assert [int(file.stem) for file in files_of(tmp_path, 3)] == [200, 1000, 30_000][-KEPT:]


@pytest.mark.slow
def test_peers_of_different_speed_write_the_same_rounds() -> None:
    written = [
        {round for round in range(1, 40_000) if is_due(round, seconds, round * seconds, 30.0)}
        for seconds in (0.01, 0.014)
    ]
    common = sorted(written[0] & written[1])
    assert common[0] * 0.01 <= 2
    pauses = [(after - before) * 0.014 for before, after in itertools.pairwise(common)]
    assert max(pauses) <= 60
    assert min(pauses) >= 0.5


def test_two_processes_never_write_to_the_same_folder(tmp_path: Path) -> None:
    first = CheckpointFolder(tmp_path, 1)
    with pytest.raises(ConfigError, match=r"another process is writing to .*peer-1; stop it, or choose another folder"):
        CheckpointFolder(tmp_path, 1)
    first.close()
    CheckpointFolder(tmp_path, 1).close()


@pytest.mark.parametrize(
    ("ended", "head", "expected"),
    [([], None, False), ([1], None, True), ([1, 2], None, True), ([0], None, True), ([1], 1, True), ([2], 1, False)],
)
def test_a_restarted_peer_detects_whether_the_run_has_ended(
    tmp_path: Path, ended: Sequence[int], head: int | None, expected: bool
) -> None:
    limits = {"run": "a", "max_rounds": 10}
    for peer in range(3):
        with closing(CheckpointFolder(tmp_path, peer)) as folder:
            folder.write(torch.zeros(8, dtype=torch.uint8), 8)
    for peer in ended:
        record_end(tmp_path, peer, limits)
    assert has_ended(tmp_path, limits, head) == expected
    assert not has_ended(tmp_path, {"run": "a", "max_rounds": 20}, head), "it continues with a greater limit"


def test_a_peer_with_its_own_disk_detects_whether_it_has_reached_the_limits(tmp_path: Path) -> None:
    with closing(CheckpointFolder(tmp_path, 0)) as folder:
        folder.write(torch.zeros(8, dtype=torch.uint8), 8)
    assert not has_ended(tmp_path, {})
    record_end(tmp_path, 0, {})
    assert has_ended(tmp_path, {})


def test_a_peer_with_many_checkpoints_offers_the_newest_ones(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    files = [CheckpointFile(round, 100 * round, tmp_path) for round in range(20)]
    monkeypatch.setattr("grapevine.daemon.checkpointing.find_checkpoints", lambda *args: files)
    found = Checkpointing(config(checkpoint=str(tmp_path)), 0, "f00d").found
    assert found[-1] == (19, 1900)
    assert invalid_member_field(Member(0, checkpoints=found), 3) is None


@pytest.mark.parametrize("failing", ["daemon.peer.open_tracing", "tasks.peer.Validator"])
async def test_a_peer_that_can_not_be_built_stops_its_trainer_and_unlocks_its_checkpoints(
    tmp_path: Path, failing: str
) -> None:
    with (
        mock.patch(f"grapevine.{failing}", side_effect=OSError),
        mock.patch("grapevine.training.chunks.chunk.LocalGradientWorker.close") as close,
        pytest.raises(OSError) as kept,  # noqa: PT011
    ):
        Rig(config(checkpoint=tmp_path)).build()
    close.assert_called_once()
    CheckpointFolder(tmp_path, 0).close()
    del kept  # until here, its traceback has kept the peer from the garbage collector
