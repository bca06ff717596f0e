"""Tests that a file which a replay can't isolate or verify is kept and named."""

import io
import os
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
import torch

from grapevine.scripts.runtime.file_access import functions, journal
from tests.scripts.file_access.peers import Peer, contents
from tests.scripts.file_access.test_replay import resume, save_natively


@pytest.fixture
def out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An existing folder outside the working folder, which train.py names."""
    monkeypatch.setattr(sys, "argv", ["train.py", str(tmp_path)])  # so it does not count as temporary
    for name in ("home", "out"):
        os.mkdir(name)
    os.chdir("home")
    Path("train.py").write_text(f"OUT = '{tmp_path}/out'")
    return tmp_path / "out"


def append(name: str, data: bytes) -> None:
    with open(name, "ab") as file:
        file.write(data)


@pytest.mark.slow
def test_an_exported_program_at_an_absolute_path_stays(out: Path) -> None:
    def save(step: int) -> None:
        if step == 1:
            torch.export.save(torch.export.export(torch.nn.Linear(2, 2), (torch.ones(2),)), out / "model.pt2")

    with Peer() as peer:
        peer.train(save, 1, 4)
    before = contents(out)
    with Peer() as peer:
        resume(peer, save)
    assert contents(out) == before


@pytest.mark.parametrize(("is_named", "is_killed", "start"), [(True, False, b""), (False, True, b"\0")])
@pytest.mark.slow
def test_a_native_file_at_an_absolute_path_is_kept(
    is_named: bool, is_killed: bool, start: bytes, out: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def save(step: int) -> None:
        if not is_named:
            out.mkdir(exist_ok=True)
        if step == 1:
            with io.FileIO(out / "best", "w") as file:
                file.write(start + (b"stale" if peer.is_replaying else b"valid"))

    words = ["train.py"] * is_named
    with Peer(words=words) as peer:
        peer.train(save, 1, 4)
    if is_killed:
        with Peer(words=words) as peer:
            peer.start_fast_forward()
            peer.train(save, 1, 2)
    with Peer(words=words) as peer:
        resume(peer, save)
        peer.finish()
    assert contents(out) == {"best": start + b"stale", "best.~1~": start + b"valid"}
    assert "best.~1~" in capsys.readouterr().err


@pytest.mark.slow
def test_a_large_database_is_named(
    out: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def save(step: int) -> None:
        with closing(sqlite3.connect(out / "large.db")) as database:
            database.executescript(f"CREATE TABLE IF NOT EXISTS steps(step); INSERT INTO steps VALUES ({step})")

    monkeypatch.setattr(functions, "MAX_DATABASE_BYTES", 0)
    save(0)
    with Peer(words=["train.py"]) as peer:
        peer.train(save, 1, 4)
    with Peer(words=["train.py"]) as peer:
        resume(peer, save)
    assert "large.db changed" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("is_site", [False, True])
def test_a_late_peer_names_the_files_with_stale_data(
    is_site: bool, out: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def save(step: int) -> None:
        save_natively(f"{out}/{step}.h5", "")
        for name in ("log.bin", "run.tfevents.1"):
            append(name, b"\0")
        if step == 1:
            torch.save(0, "1.pt")

    with Peer(words=["train.py"]) as peer:
        peer.files.has_own_results = is_site
        resume(peer, save)
    output = capsys.readouterr().err
    assert [step for step in range(7) if f"{step}.h5 changed" in output] == [1, 2]
    assert f": {'1.pt, ' * is_site}log.bin, run.tfevents.1\n" in output


def test_a_log_that_may_repeat_rows_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    with Peer(None) as peer:
        peer.train(lambda _: append("log", b"row\n"), 1, 4)
        described = peer.files.describe()
    with Peer(None) as peer:
        peer.files.expect(described)
        resume(peer, lambda _: append("log", b"row\n"))
    assert "log may repeat" in capsys.readouterr().err


@pytest.mark.slow
def test_a_shared_log_keeps_identical_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "SLACK", 0)
    with Peer() as peer:
        peer.train(lambda _: append("log", b"row\n"), 1, 3)
        peer.step()
    append("log", b"other\n")
    with Peer() as peer:
        resume(peer, lambda _: append("log", b"row\n"))
    assert Path("log").read_text() == "row\n" * 3 + "other\n" + "row\n" * 3


@pytest.mark.slow
def test_a_foreign_file_gets_its_name_back_after_a_second_kill(tmp_path: Path) -> None:
    def save(_: int) -> None:
        Path("model.pt").write_bytes(b"\0own")

    with Peer() as peer:
        peer.train(save, 1, 3)
        peer.step()
    Path("model.pt").write_bytes(b"\0foreign")
    with Peer() as peer:
        resume(peer, save)
    with Peer() as peer:
        resume(peer, save, 8)
        peer.finish()
    assert contents(tmp_path) == {"model.pt": b"\0foreign", "model.pt.~1~": b"\0own"}
