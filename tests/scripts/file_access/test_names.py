"""Tests the paths that a resumed script sees, and logs whose names change."""

import io
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from grapevine.scripts.checkpoints.gossip_commands import Command, record_command
from grapevine.scripts.checkpoints.script_checkpoints import JOB_END
from grapevine.scripts.runtime.file_access.paths import Results
from tests.scripts.file_access.peers import Peer, contents


def train(peer: Peer, checkpoint: int, last: int, save: Callable[[int], object]) -> None:
    if checkpoint:
        peer.start_fast_forward()
    peer.train(save, 1, checkpoint)
    peer.train(save, checkpoint + 1, last, catches_up=True)


@pytest.mark.parametrize("writer", ["python", "native", "native and renamed"])
@pytest.mark.slow
def test_paths_are_private_only_if_native_code_needs_that(writer: str, tmp_path: Path) -> None:
    def save(step: int) -> None:
        path = target = home / f"{step}.bin"
        if writer == "native and renamed":
            descriptor, name = tempfile.mkstemp(dir=home)
            os.close(descriptor)
            path = Path(name)
        with open(path, "wb") if writer == "python" else io.FileIO(path, "w") as file:
            file.write(b"\0stale" if peer.is_replaying else b"\0valid")
        if path != target:
            path.replace(target)

    for checkpoint, last in ((0, 4), (2, 6), (4, 8)):
        with Peer() as peer:
            home = Path.cwd()
            assert (home == tmp_path) == (writer != "native" or not checkpoint)
            if not checkpoint:
                with io.FileIO("nohup.out", "w") as output:
                    output.write(b"grapevine: started")
            train(peer, checkpoint, last, save)
    os.remove("nohup.out")
    assert contents(tmp_path) == {f"{step}.bin": b"\0valid" for step in range(1, 9)}


@pytest.mark.parametrize("has_time_stamp", [False, True])
@pytest.mark.slow
def test_a_rotated_log_keeps_its_rows(has_time_stamp: bool) -> None:
    def save(step: int) -> None:
        with open(folder / "log", "a") as file:
            print("stale" if peer.is_replaying else step, file=file)
        for old, new in (("log.1", "log.2"), ("log", "log.1")):
            if step % 3 == 0 and (folder / old).exists():
                (folder / old).rename(folder / new)

    for checkpoint, last in ((0, 4), (2, 7), (5, 8)):
        with Peer() as peer:
            (folder := Path(f"run-{last * has_time_stamp}")).mkdir()
            train(peer, checkpoint, last, save)
    assert "".join((folder / name).read_text() for name in ("log.2", "log.1", "log")).split() == [*"12345678"]


def test_the_records_beside_the_checkpoints_are_no_results_of_the_script(tmp_path: Path) -> None:
    results = Results("saved")
    (tmp_path / "saved").mkdir()
    record_command(tmp_path / "saved", Command(["train.py"], {}), is_only=True)
    assert next(tmp_path.glob("saved/*")) not in results
    assert tmp_path / "saved/command-line.json" in results
    assert tmp_path / "saved" / JOB_END not in results
