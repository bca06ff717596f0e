"""Tests the private copies in which further processes run, and how machines that share a folder select the one that writes."""

import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

import pytest
import torch

from grapevine.channel.variables import CLUSTER
from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.reached import ReachedStep
from grapevine.scripts.launch.folders import private_copy, shared_folder
from grapevine.scripts.launch.folders.private_copy import PrivateCopy, save_start
from grapevine.scripts.launch.folders.workplaces import Workplaces
from grapevine.scripts.launch.local.programs import check_program
from grapevine.scripts.runtime.file_access.layer import FileLayer
from grapevine.scripts.runtime.file_access.listing_order import original_order
from grapevine.scripts.runtime.file_access.stage import Workplace
from grapevine.scripts.system.mirror import PREFIX
from grapevine.system.exit_codes import ConfigError
from tests.scripts.launch.ssh.lab import wait_until


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Run in the folder of a user. Its copies have only the folders on the way to it, because a busy /tmp would take time."""
    (tmp_path / "home").mkdir()
    monkeypatch.chdir(tmp_path / "home")
    links_to = private_copy._links_to
    monkeypatch.setattr(
        private_copy, "_links_to", lambda folder: links_to(folder) if folder.is_relative_to(tmp_path) else {}
    )
    monkeypatch.setattr(shared_folder, "BEAT_SECONDS", 0.01)
    monkeypatch.setattr(shared_folder, "PUBLISH_SECONDS", 0.01)
    return tmp_path / "home"


def write(folder: Path | None, files: dict[str, str]) -> None:
    for name, text in files.items():
        path = (folder or Path()) / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def read(folder: Path) -> dict[str, str]:
    found = (path for path in folder.rglob("*") if path.is_file() and ".grapevine-" not in str(path))
    return {str(path.relative_to(folder)): path.read_text() for path in found}


def make_copy(*words: str) -> PrivateCopy:
    folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=Path.cwd().parent))
    save_start(words, folder / "start.tar")
    return PrivateCopy(folder / "1", folder / "start.tar")


@contextmanager
def inside(copy: PrivateCopy) -> Iterator[None]:
    """Be a script that trains in this copy."""
    assert copy.cwd is not None
    with chdir(copy.cwd), (files := FileLayer(Workplace(private=copy.folder))).active(), original_order():
        files.begin_training()
        yield


def test_a_copy_has_the_folder_as_it_was_and_the_paths_of_the_arguments(home: Path, tmp_path: Path) -> None:
    write(tmp_path, {"home/out/log": "old", "data/x": "x", "results/log": "old"})
    os.symlink(home / "out", "latest")
    words = ["train.py", f"--out={tmp_path}/results/", f"{tmp_path}/new/deep", "/", "/dev/null", "a/b"]
    copy = make_copy(*words)
    write(home, {"out/log": "of the first process", "later": ""})
    _, out, new, *rest = copy.words(words)
    assert rest == words[3:]
    with inside(copy):
        assert (sorted(os.listdir()), Path("../data/x").read_text()) == (["latest", "out"], "x")
        assert os.system(f"echo -n + | tee -a latest/log {out[6:]}log >/dev/null && mkdir -p {new}") == 0
        assert (Path("out/log").read_text(), Path(out[6:], "log").read_text()) == ("old+", "old+")
    assert read(home) == {"out/log": "of the first process", "later": ""}
    assert read(tmp_path / "results") == {"log": "old"}
    assert not (tmp_path / "new").exists()


def test_a_copy_sees_a_later_file_for_which_it_waits(home: Path) -> None:
    with inside(make_copy()):
        assert not any(os.path.exists(name) for name in ("stop", "stop", "inbox", "inbox", "", "", "", ""))
        os.system(f"echo -n now >{home}/stop; touch {home}/result; mkdir {home}/inbox")
        assert (Path("stop").read_text(), os.path.isdir("inbox"), os.path.exists("result")) == ("now", True, False)
        os.remove("stop")
        write(None, {"inbox/own": ""})
    assert read(home) == {"stop": "now", "result": ""}


def test_what_is_too_large_to_copy_can_be_read_and_stays_unchanged(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(private_copy, "MAX_BYTES", 3)
    monkeypatch.setattr(private_copy, "MAX_IN_FOLDER", 3)
    before = dict.fromkeys(("log", "last.pt", "data/a/1", "data/a/2", "data/b/1", "old/1", "old/2", "old/3"), "large")
    write(home, before)
    with inside(make_copy()):
        assert os.path.islink("log")
        assert len([*Path("data").rglob("[12]")]) == 3
        with open(b"log", "a") as log:
            log.write("+")
        torch.save(torch.ones(2), "last.pt")
        write(None, {"data/a/1": "own", "new/1": "moved"})
        os.rename("new", "data/c")
        shutil.rmtree("old")
        assert [Path(name).read_text() for name in ("log", "data/a/1", "data/c/1")] == ["large+", "own", "moved"]
    assert read(home) == before


def test_a_copy_is_listed_in_the_order_of_its_original(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(home, dict.fromkeys("abcde", ""))
    copy, listdir = make_copy(), os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: [*"daebc"] if path == home else listdir(path))
    with inside(copy):
        assert os.listdir() == [each.name for each in os.scandir()] == [*"daebc"]


def test_a_published_copy_changes_only_what_its_process_has_changed(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(private_copy, "MAX_BYTES", 6)
    write(home, {"train.py": "old", "notes": "old", "large": "too large"})
    copy = make_copy()
    write(home, {"train.py": "edited", "best": "newest", "runs.db": "half", "runs.db-journal": "of a dead process"})
    with inside(copy):
        write(None, {"runs.db": "whole", "best": "older", "step-1/model": "1"})
        torch.save(torch.ones(2), tmp_path.parent / f"{tmp_path.name}.pt")
        os.remove("notes")
        os.rename("large", "renamed")
    copy.publish([str(home / "best")], has_ended=False)
    assert "step-1/model" not in read(home)  # it may be incomplete
    copy.publish([str(home / "best")], has_ended=False)
    assert "step-1/model" in read(home)
    with inside(copy):
        os.rename("step-1", "step-2")
        os.symlink(Path("step-2/model").absolute(), "last")
    copy.publish([str(home / "best")], has_ended=True)
    shutil.rmtree(copy.folder)
    kept = {"train.py": "edited", "notes": "old", "large": "too large", "best": "newest"}
    assert read(home) == {**kept, "runs.db": "whole", "step-2/model": "1", "last": "1"}
    assert not (home / "step-1").exists()
    assert len(torch.load(tmp_path.parent / f"{tmp_path.name}.pt")) == 2


class Machine(Workplaces):
    """A machine in the current folder."""

    def __init__(self, *words: str, address: str = "10.0.0.1:7000") -> None:
        self.folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=Path.cwd().parent))
        super().__init__(ClusterRequest([address]), ["train.py", *words], self.folder, lambda: False)
        self.prepare()

    @property
    def cwd(self) -> Path:
        return (self.copies[0] and self.copies[0].cwd) or Path.cwd()

    def train(self, steps: int, *unsaved: str, **files: str) -> None:
        write(self.cwd, files)
        ReachedStep(steps, unsaved).save(self.folder)

    def end(self, *, has_succeeded: bool = True) -> None:
        assert self.finish(has_succeeded=has_succeeded)
        self.close()

    def freeze(self) -> None:
        assert self._shared is not None
        self._shared._left.set()


Start = Callable[..., Machine]


@pytest.fixture
def start() -> Iterator[Start]:
    with ExitStack() as running:

        def make(*words: str, **options: str) -> Machine:
            running.callback((machine := Machine(*words, **options)).close)
            return machine

        yield make


def test_the_first_machine_writes_and_the_others_wait_for_it(start: Start, home: Path) -> None:
    first = start()
    first.train(1, log="1")
    second = start()
    assert (first.cwd, read(second.cwd)) == (home, {})
    second.train(2, log="second", other="")
    ending = threading.Thread(target=second.end)
    ending.start()
    ending.join(0.05)
    assert ending.is_alive()
    first.train(2, log="12")
    first.end()
    ending.join()
    assert (os.listdir(), read(home)) == (["log"], {"log": "12"})


def test_a_machine_leaves_while_another_one_deletes_the_queue(start: Start, home: Path) -> None:
    def scan_deleted(path: str) -> object:
        patch.undo()
        shutil.rmtree(queue)
        return os.scandir(path)

    machine = start()
    machine.train(1, log="1")
    assert machine.finish(has_succeeded=True)
    (queue,) = home.glob(f"{shared_folder.QUEUE}*")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "scandir", scan_deleted)
        machine.close()
    assert os.listdir() == ["log"]


def test_a_writer_learns_when_all_peers_that_trained_wait_for_it(
    start: Start, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_folder, "WAITING_SECONDS", 0.0)
    training, late, also_late, finished = start(), start(), start(), start()
    assert not late.is_awaited()
    finished.train(2, model="trained")
    ending = threading.Thread(target=finished.end, daemon=True)
    ending.start()
    wait_until(late.is_awaited)
    training.train(1)
    wait_until(lambda: not late.is_awaited())
    training.freeze()
    (ticket,) = home.glob(".grapevine-*/0")

    def is_awaited_after_long_silence() -> bool:
        os.utime(ticket, (0, 0))
        return late.is_awaited() and also_late.is_awaited()

    wait_until(is_awaited_after_long_silence)
    for machine in (training, late, also_late):
        machine.close()
    ending.join()
    assert (os.listdir(), read(home)) == (["model"], {"model": "trained"})


def test_other_commands_and_later_runs_write_their_own_results(start: Start, home: Path) -> None:
    first, _ = start(), start()
    assert start("--seed", "2").cwd == home
    first.end()
    assert start().cwd == home


def test_the_machines_of_a_launcher_share_a_queue_with_any_address(
    start: Start, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(CLUSTER, "alice:7000")
    assert [start(address=address).cwd == home for address in ("alice:7000", "10.0.0.2:7000")] == [True, False]


@pytest.mark.parametrize("fault", ["fails", "ends early", "fast-forwards"])
def test_the_next_machine_completes_the_results(fault: str, start: Start, home: Path) -> None:
    first, second, third = start(), start(), start()
    first.train(1 if fault == "ends early" else 2, *["model"] * (fault == "fast-forwards"), log="1")
    first.end(has_succeeded=fault != "fails")
    for machine, name in ((second, "second"), (third, "third")):
        machine.train(2, log="12", model=name)
        machine.end()
    assert (sorted(os.listdir()), read(home)) == (["log", "model"], {"log": "12", "model": "second"})


def test_a_machine_takes_over_from_a_silent_one_during_the_run(
    start: Start, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = start(), start()
    first.freeze()
    monkeypatch.setattr(shared_folder, "SILENT_SECONDS", 0.05)
    second.train(5, last="5")
    deadline = time.monotonic() + 60
    while read(home) != {"last": "5"}:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    write(home, {"last": "from the first machine, which was only paused"})
    second.end()
    assert (os.listdir(), read(home)) == (["last"], {"last": "5"})


def test_a_foreign_write_just_after_publishing_is_replaced(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "copy").mkdir()
    private_copy.save_start([], tmp_path / "start")
    copy = private_copy.PrivateCopy(tmp_path / "copy", tmp_path / "start")
    assert copy.cwd is not None
    write(copy.cwd, {"last": "own"})

    def replace(source: Path, target: Path) -> None:
        os.replace(source, target)
        target.write_text("foreign")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", replace)
        copy.publish((), has_ended=True)
    assert read(home) == {"last": "foreign"}
    copy.publish((), has_ended=True)
    assert read(home) == {"last": "own"}


def test_a_machine_that_fails_behind_the_first_one_replaces_nothing(start: Start, home: Path) -> None:
    first, late = start(), start()
    first.train(9, last="9")
    first.end(has_succeeded=False)
    late.train(3, last="3")
    time.sleep(0.05)
    late.end(has_succeeded=False)
    assert (os.listdir(), read(home)) == (["last"], {"last": "9"})


def test_a_program_must_be_python(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(home, {"bin/tool": "#!/env/bin/python3\n", "bin/long": "#!/bin/sh\n'''exec' x", "bin/job": "#!/bin/bash\n"})
    for path in (home / "bin").iterdir():
        path.chmod(0o700)
    monkeypatch.setenv("PATH", str(home / "bin"))
    check_program("tool")
    check_program("long")
    for name, error in (("job", "not a Python program"), ("bin", "a folder"), ("python3", "only the script")):
        with pytest.raises(ConfigError, match=error):
            check_program(name)
