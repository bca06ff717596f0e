"""Tests a resume with foreign files, large folders, open files and the journal of version 0.3.0."""

import io
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import torch

from grapevine.scripts.runtime.file_access import history, journal, replay, scratch, survey
from grapevine.scripts.runtime.file_access.policy import paused
from grapevine.sites.core.daemon_connection import ClusterError
from tests.scripts.file_access.peers import Peer, contents


@pytest.fixture(autouse=True)
def without_slack(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "SLACK", 0)


def resume(peer: Peer, save: Callable[[int], object], last: int = 6) -> None:
    """Continue from a checkpoint of step 3."""
    peer.start_fast_forward()
    peer.train(save, 1, 2)
    peer.train(save, 3, last, catches_up=True)


def save_natively(path: str, text: str) -> None:
    with io.FileIO(path, "w") as file:
        file.write(f"\0{text}".encode())


@pytest.mark.parametrize("saved_at", [1, 4, 6])
@pytest.mark.slow
def test_both_versions_of_a_foreign_file_are_kept(
    saved_at: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def save(step: int) -> None:
        if step == saved_at:
            Path("model.pt").write_bytes(b"\0own")

    with Peer() as peer:
        peer.train(save, 1, 4)
    Path("model.pt").write_bytes(b"\0foreign")
    with Peer() as peer:
        resume(peer, save)
        assert Path("model.pt").read_bytes() == b"\0own"
        peer.finish()
    assert contents(tmp_path) == {"model.pt": b"\0foreign"} | ({"model.pt.~1~": b"\0own"} if saved_at > 1 else {})
    assert "model.pt" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("deleted_at", [1, 4, 6])
def test_a_foreign_file_is_not_deleted(deleted_at: int, tmp_path: Path) -> None:
    def save(step: int) -> None:
        if step == deleted_at:
            shutil.rmtree("out")
            os.mkdir("out")
            assert not os.listdir("out")

    os.mkdir("out")
    with Peer() as peer:
        peer.train(save, 1, 4)
    Path("out/notes.txt").write_text("foreign")
    with Peer() as peer:
        resume(peer, save)
        peer.finish()
    assert contents(tmp_path) == {"out": None, "out/notes.txt": b"foreign"}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["append", "truncate", "swap folders"])
def test_a_foreign_file_survives_the_reuse_of_its_name(how: str, tmp_path: Path) -> None:
    os.mkdir("out")
    with Peer() as peer:
        peer.train(id, 1, 4)
    Path("out/file").write_text("foreign")
    with Peer() as peer:
        resume(peer, id)
        if how == "append":
            os.remove("out/file")
            open("out/file", "a").close()
        elif how == "truncate":
            os.close(os.open("out/file", os.O_WRONLY | os.O_TRUNC))
        else:
            os.mkdir("new")
            Path("new/file").touch()
            shutil.rmtree("out")
            os.rename("new", "out")
        assert not Path("out/file").read_text()
        peer.finish()
    assert {*contents(tmp_path).values()} == {None, b"", b"foreign"}


@pytest.mark.parametrize("name", [".out", "out/.best", "../.cache/project", "../hub/project", "../temporary"])
@pytest.mark.slow
def test_results_in_hidden_cache_and_temporary_folders_stay(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def save(step: int) -> None:
        os.makedirs(out / str(step), exist_ok=True)
        torch.save(peer.is_replaying, out / ("best.pt" if step == 1 else f"{step}/last.pt"))
        if step > 1:
            shutil.rmtree(out / str(step - 1))
        with open(out / "log", "a") as file:
            print(step, file=file)

    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    os.mkdir("home")
    os.chdir("home")
    out = Path(name).resolve()
    with Peer() as peer:
        peer.train(save, 1, 4)
    for last in (6, 8):
        with Peer() as peer:
            resume(peer, save, last)
            peer.finish()
        assert torch.load(out / "best.pt") is False
    assert (out / "log").read_text().split() == [*"12345678"]
    assert {each.name for each in out.rglob("*") if each.is_file()} == {"best.pt", "last.pt", "log"}


def test_a_late_peer_withholds_a_model_in_a_new_temporary_folder(tmp_path: Path) -> None:
    os.mkdir("home")
    os.chdir("home")
    with Peer() as peer:
        peer.start_fast_forward()
        peer.step()
        os.mkdir(tmp_path / "out")
        torch.save(0, tmp_path / "out/stale.pt")
        peer.step(catches_up=True)
        torch.save(0, tmp_path / "out/valid.pt")
        peer.finish()
    assert os.listdir(tmp_path / "out") == ["valid.pt"]


def test_the_arguments_that_name_inputs_stay_unchanged(tmp_path: Path) -> None:
    for name in ("base", "out"):
        os.mkdir(name)
        save_natively(f"{name}/model", "old")
    words = ["train.py", f"--base={tmp_path}/base", f"{tmp_path}/out", f"{tmp_path}/new"]
    with Peer(words=words) as peer:
        peer.train(lambda _: save_natively("out/model", "new"), 1, 2)
    with Peer(words=words) as peer:
        assert [word for word in peer.files.words() if word in words] == words[:2]


def test_an_older_binary_log_has_each_record_once() -> None:
    def append(step: int) -> None:
        with open("log.bin", "ab") as file:
            file.write(bytes([step]))

    append(0)
    with Peer() as peer:
        peer.train(append, 1, 4)
    with Peer() as peer:
        resume(peer, append)
    assert Path("log.bin").read_bytes() == bytes(range(7))


def test_a_status_file_does_not_fill_the_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "MAX_SAVES", 2)
    with Peer() as peer:
        peer.train(lambda step: Path("status").write_text(str(step)), 1, 20)
    assert next(Path(".journal").rglob(journal.EVENTS)).read_text().count("status") < 10


def test_the_earlier_version_of_a_database_keeps_its_write_ahead_log() -> None:
    create = "PRAGMA journal_mode=WAL; CREATE TABLE scores AS SELECT {}"
    with Peer() as peer:
        killed = (
            f"import os, sqlite3; kept = sqlite3.connect('log.db').executescript('{create.format(1)}'); os._exit(0)"
        )
        subprocess.run([sys.executable, "-c", killed], check=True)
        peer.train(id, 1, 4)
    with Peer() as peer, closing(sqlite3.connect("log.db")) as database:
        database.executescript(create.format(2))
        resume(peer, id)
    with closing(sqlite3.connect(next(Path().rglob("log.db.~1~")))) as database:
        assert database.execute("SELECT * FROM scores").fetchall() == [(1,)]


@pytest.mark.slow
def test_a_shared_log_keeps_the_rows_of_other_experiments() -> None:
    def append(row: object) -> None:
        with open("log.txt", "a") as file:
            print(row, file=file)

    with Peer() as peer:
        peer.train(append, 1, 4)
    append("other")
    for last in (6, 8):
        with Peer() as peer:
            resume(peer, append, last)
    assert Path("log.txt").read_text().split() == [*"1234", "other", *"5678"]


def test_other_experiments_are_hidden_but_new_inputs_are_not() -> None:
    os.mkdir("runs")
    with Peer() as peer:
        os.mkdir("runs/0")
        peer.step()
    for name in ("runs/1", "data"):
        os.mkdir(name)
    with Peer():
        assert (os.listdir("runs"), os.path.isdir("data")) == ([], True)


@pytest.mark.slow
@pytest.mark.parametrize("existed", [False, True])
def test_native_code_does_not_write_through_links_to_large_files_and_folders(
    existed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay, "MAX_BYTES", 0)
    monkeypatch.setattr(survey, "MAX_IN_FOLDER", 2)
    os.mkdir("out")
    for name in (*"abc", *["best.pt"] * existed):
        Path("out", name).write_text("old")

    def save(step: int) -> None:
        if step < 3:
            save_natively("out/best.pt", f"{step} {peer.is_replaying}")

    with Peer() as peer:
        peer.train(save, 1, 4)
    before = contents(tmp_path)
    with Peer() as peer:
        resume(peer, save, 4)
        with io.FileIO("out/best.pt") as file:
            assert file.read() == b"\x002 False"
        peer.finish()
    assert contents(tmp_path) == before


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_a_database_and_a_child_process_stay_open(mode: str) -> None:
    def save(step: int) -> None:
        with database:
            database.execute("INSERT INTO steps VALUES (?)", [step])
        assert child.stdin
        assert child.stdout
        print(step, file=child.stdin, flush=True)
        child.stdout.readline()

    command = "exec 3>>child.txt; while read x; do echo $x >&3; echo $x >step-$x; echo; done"
    for is_resumed in (False, True):
        with (
            Peer() as peer,
            closing(sqlite3.connect("log.db")) as database,
            subprocess.Popen(["sh", "-c", command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child,
        ):
            database.executescript(f"PRAGMA journal_mode={mode}; CREATE TABLE steps(step PRIMARY KEY)")
            if is_resumed:
                resume(peer, save)
                peer.files.finish(has_succeeded=True)
            else:
                peer.train(save, 1, 4)
    with closing(sqlite3.connect("log.db")) as database:
        assert database.execute("SELECT group_concat(step, '') FROM steps").fetchone() == ("123456",)
    assert Path("child.txt").read_text().split() == [*"123456"]
    assert len([*Path().glob("step-*")]) == 6


def test_a_history_that_the_script_reads_and_rewrites_has_each_row_once() -> None:
    def save(step: int) -> None:
        path = Path("history.json")
        path.write_text(json.dumps([*(json.loads(path.read_text()) if path.exists() else ()), step]))

    with Peer() as peer:
        peer.train(save, 1, 5)
    with Peer() as peer:
        resume(peer, save)
    assert Path("history.json").read_text() == "[1, 2, 3, 4, 5, 6]"


@pytest.mark.parametrize("num_published", range(3))
@pytest.mark.slow
def test_a_kill_during_the_publication_loses_nothing(num_published: int, tmp_path: Path) -> None:
    def save(step: int) -> None:
        Path(f"{step}.pt").write_bytes(b"\0stale" if peer.is_replaying else b"\0valid")
        with open("log.txt", "a") as file:
            print(step, file=file)

    def replace(source: Path, target: Path) -> None:
        if target.parent == tmp_path and next(published) == num_published:
            raise KeyboardInterrupt
        os.replace(source, target)

    published = iter(range(3))
    with Peer() as peer:
        peer.train(save, 1, 4)
    before = contents(tmp_path)
    with Peer() as peer, pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "replace", replace)
        with pytest.raises(KeyboardInterrupt):
            resume(peer, save)
    assert contents(tmp_path) == before
    with Peer() as peer:
        resume(peer, save, 5)
        peer.finish()
    assert contents(tmp_path) == before | {"5.pt": b"\0valid", "log.txt": b"1\n2\n3\n4\n5\n"}


def test_a_replay_sees_the_files_that_control_it(tmp_path: Path) -> None:
    Path("pause").touch()
    with Peer() as peer:
        peer.start_fast_forward()
        subprocess.run(["mv", "pause", "stop"], cwd=tmp_path, check=True)
        assert (os.path.exists("pause"), os.path.exists("stop")) == (False, True)


def test_a_write_that_escapes_the_copy_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def save(step: int) -> None:
        if step == 1:
            for name in ("best.h5", "partial"):
                save_natively(f"{tmp_path}/{name}", "stale" if peer.is_replaying else "valid")
            os.replace(tmp_path / "partial", tmp_path / "renamed.h5")

    with Peer() as peer:
        peer.train(save, 1, 4)
    with Peer() as peer:
        resume(peer, save)
    assert contents(tmp_path) == {"best.h5": b"\0stale", "best.h5.~1~": b"\0valid", "renamed.h5": b"\0valid"}
    assert "earlier version is in best.h5.~1~" in capsys.readouterr().err


def test_the_loss_of_the_copy_deletes_nothing(tmp_path: Path) -> None:
    with Peer() as peer:
        peer.train(lambda _: save_natively("last.pt", "valid"), 1, 2)
        peer.start_fast_forward()
        root = Path(os.getcwd().removesuffix(str(tmp_path)))
        assert root.name == "tree"
        with paused():
            root.rename(root.with_name("lost"))
        with pytest.raises(ClusterError):
            peer.catch_up()
    assert contents(tmp_path) == {"last.pt": b"\0valid"}


@pytest.mark.slow
def test_a_child_that_trains_continues_the_replay_of_its_parent(tmp_path: Path) -> None:
    def save(step: int) -> None:
        save_natively(f"{step}.pt", "stale" if peer.is_replaying else "valid")

    with Peer() as peer:
        peer.train(save, 1, 4)
    with Peer() as parent:
        parent.files.lend()
        with paused():
            peer = Peer(parent=parent)
        with peer:
            resume(peer, save)
        Path("after.pt").write_text("\0valid")
    assert contents(tmp_path) == {f"{name}.pt": b"\0valid" for name in (*"123456", "after")}


@pytest.mark.slow
def test_a_journal_of_version_0_3_is_read() -> None:
    os.makedirs(".journal/first/relative")
    for name, text in {".journal/first/relative/last.pt": "start", "last.pt": "4", "best.pt": "valid"}.items():
        save_natively(name, text)
    events = [
        ["created", "best.pt", 0, 0, 0],
        ["saving", "best.pt", 1, 0, 1],
        ["saved", "best.pt", 1, os.stat("best.pt").st_mtime_ns, 0],
        ["backed up", "last.pt", 0, 0, 0],
        ["saving", "last.pt", 4, 0, 4],
    ]
    Path(".journal/first/events.jsonl").write_text("".join(f"\n{json.dumps(each)}" for each in events))
    for last in (6, 8):
        with Peer() as peer:
            assert (os.path.exists("best.pt"), Path("last.pt").read_bytes()) == (False, b"\0start")
            peer.files.expect({"began at": time.time() - 100})
            resume(peer, lambda step: save_natively("last.pt" if step > 1 else "best.pt", str(step)), last)
        assert [Path(name).read_text() for name in ("best.pt", "last.pt")] == ["\0valid", f"\0{last}"]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems keep all overlays")
@pytest.mark.parametrize("script", ["read x; cp input $0", "exec 3<.; cd /; read x; cp /dev/fd/3/input /dev/fd/3/$0"])
def test_a_peer_that_often_falls_behind_keeps_only_few_overlays(script: str, tmp_path: Path) -> None:
    """Two child processes start in replays, and write after them. One exits early, and the other one outlives all replays."""
    Path("input").write_text("data")
    children, kept_paths = [], []
    with Peer() as peer:
        peer.step()
        for number in range(scratch.MAX_RETIRED + 3):
            peer.start_fast_forward()
            kept_paths.append(Path("input").absolute())
            if number < 2:
                command = ["sh", "-c", script, f"child-{number}"]
                children.append(peer.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE)))
            peer.step(catches_up=True)
            if number == 1:
                children[1].communicate()
        with paused():
            overlays = [each for each in peer.temporary.glob("*/*/*/retired") if not each.is_symlink()]
        assert 0 < len(overlays) <= scratch.MAX_RETIRED
        assert {each.read_text() for each in kept_paths} == {"data"}
        children[0].communicate()
        peer.finish()
    assert contents(tmp_path) == dict.fromkeys(("input", "child-0", "child-1"), b"data")
