"""Tests that a binary history, which the script loads and extends, has each row once after a kill."""

import os
import pickle
import shutil
from functools import partial
from pathlib import Path

import pytest

from grapevine.scripts.runtime.file_access import versions
from tests.scripts.file_access.peers import Peer

HISTORY = Path("history.pkl")


def extend(peer: Peer, how: str, step: int) -> None:
    """Add a row after each even step. A replay adds wrong ones, as if they had stale weights."""
    if step % 2:
        return
    rows = pickle.loads(HISTORY.read_bytes()) if HISTORY.exists() else []
    if how == "delete":
        HISTORY.unlink(missing_ok=True)
    elif how == "back up" and HISTORY.exists():
        os.replace(HISTORY, "history.old")
    Path("new" if how == "rename" else HISTORY).write_bytes(pickle.dumps([*rows, -1 if peer.is_replaying else step]))
    if how == "rename":
        os.replace("new", HISTORY)


def run(how: str, resumes_at: int, saves_at: int, last: int) -> None:
    with Peer() as peer:
        if how == "create first":
            HISTORY.write_bytes(pickle.dumps([]))
        if resumes_at:
            peer.start_fast_forward()
        for step in range(1, last + 1):
            peer.step(catches_up=step == resumes_at)
            if step == saves_at:
                peer.files.see_state()
            extend(peer, how, step)
        if not saves_at:
            peer.finish()


@pytest.mark.slow
@pytest.mark.parametrize(
    "checkpoint", [pytest.param(1, marks=pytest.mark.nightly), 4, pytest.param(5, marks=pytest.mark.nightly)]
)
@pytest.mark.parametrize("how", ["overwrite", "rename", "delete", "back up", "create first", "exists"])
def test_each_row_exists_once_after_two_kills(how: str, checkpoint: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "MAX_OTHER_BYTES", 0)
    if how == "exists":
        HISTORY.write_bytes(pickle.dumps([0]))
    run(how, 0, checkpoint, 12)
    run(how, checkpoint, 7, 11)
    run(how, 7, 0, 16)
    assert pickle.loads(HISTORY.read_bytes()) == [*range(0 if how == "exists" else 2, 17, 2)]


@pytest.mark.slow
def test_a_second_kill_before_the_next_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second process saves a state in its private copy, and is killed before it replaces the file."""
    monkeypatch.setattr(versions, "MAX_OTHER_BYTES", 0)
    run("overwrite", 0, 3, 12)
    run("overwrite", 3, 7, 7)
    run("overwrite", 7, 0, 14)
    assert pickle.loads(HISTORY.read_bytes()) == [*range(2, 15, 2)]


@pytest.mark.slow
def test_a_small_history_also_fits_the_checkpoint_of_another_peer() -> None:
    run("overwrite", 0, 1, 10)
    run("overwrite", 5, 0, 12)
    assert pickle.loads(HISTORY.read_bytes()) == [*range(2, 13, 2)]


@pytest.mark.slow
def test_a_missing_version_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    run("overwrite", 0, 5, 10)
    shutil.rmtree(next(Path(".journal").glob("*/versions")))
    run("overwrite", 5, 0, 12)
    assert "history.pkl is newer than the checkpoint" in capsys.readouterr().err


def test_only_a_few_versions_of_read_files_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "MAX_OTHERS", 2)
    with Peer() as peer:
        for first in range(1, 40, 4):
            peer.train(partial(extend, peer, "overwrite"), first, first + 3)
            Path("model.pt").write_bytes(b"\0weights")
            peer.files.see_state()
    assert len([*Path(".journal").glob("*/versions/*")]) == versions.NUM_STATES + 2
