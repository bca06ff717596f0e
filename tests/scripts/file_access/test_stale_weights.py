"""Tests that no file gets the weights of a fast-forward."""

import io
import os
import pickle
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import safetensors.torch
import torch
from safetensors.torch import load_file, save_file

from tests.scripts.file_access.peers import Peer

Weights = dict[str, torch.Tensor]
OLDER, WRONG, NEWER = ({"weight": torch.full((4,), value)} for value in (1.0, 2.0, 3.0))


@pytest.fixture
def script() -> Iterator[Peer]:
    with Peer(None) as running:
        running.step()
        yield running


def to_file_object(weights: Weights, path: str) -> None:
    with open(path, "wb") as file:
        torch.save(weights, file)


def to_buffer(weights: Weights) -> io.BytesIO:
    torch.save(weights, buffer := io.BytesIO())
    buffer.seek(0)
    return buffer


def renamed(weights: Weights, path: str) -> None:
    torch.save(weights, path + ".tmp")
    os.replace(path + ".tmp", path)


def through_named_file(weights: Weights, path: str, folder: str | None = ".") -> None:
    with tempfile.NamedTemporaryFile(dir=folder, delete=False) as file:
        torch.save(weights, file)
    shutil.move(file.name, path)


def through_mkstemp(weights: Weights, path: str) -> None:
    descriptor, name = tempfile.mkstemp(dir=".")
    os.close(descriptor)
    torch.save(weights, name)
    Path(name).rename(path)


def load(path: str) -> Any:
    return torch.load(path)


#: name -> (how a script saves weights, how it loads them)
WAYS: Final[dict[str, tuple[Callable[[Weights, str], object], Callable[[str], Any]]]] = {
    "path": (lambda weights, path: torch.save(weights, f=Path(path)), load),
    "file object": (to_file_object, load),
    "buffer": (lambda weights, path: Path(path).write_bytes(to_buffer(weights).getvalue()), load),
    "safetensors": (
        lambda weights, path: safetensors.torch.save_file(weights, path),
        lambda path: safetensors.torch.load_file(path),
    ),
    "safetensors, imported early": (save_file, load_file),
    "renamed": (renamed, load),
    "named temporary file": (through_named_file, load),
    "temporary folder": (lambda weights, path: through_named_file(weights, path, None), load),
    "mkstemp": (through_mkstemp, load),
    "pickle": (
        lambda weights, path: Path(path).write_bytes(pickle.dumps(weights)),
        lambda path: pickle.loads(Path(path).read_bytes()),
    ),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.slow
def test_a_file_is_right_or_absent(way: str, script: Peer, capsys: pytest.CaptureFixture[str]) -> None:
    save, read = WAYS[way]
    for name in ("older", "replaced"):
        save(OLDER, name)
    script.start_fast_forward()
    for name in ("older", "replaced", "absent"):
        save(WRONG, name)
    script.catch_up()
    save(NEWER, "replaced")
    torch.testing.assert_close(read("replaced"), NEWER)
    assert (os.path.exists("absent"), len(script.stale_reads)) == (True, 0)
    torch.testing.assert_close(read("absent"), WRONG)
    assert len(script.stale_reads)
    script.finish()
    assert sorted(os.listdir()) == ["older", "replaced"]
    torch.testing.assert_close([read("older"), read("replaced")], [OLDER, NEWER])
    absent, older = capsys.readouterr().err.splitlines()
    assert "and so absent: absent;" in absent
    assert "and so still the older file: older;" in older


@pytest.mark.slow
def test_every_outdated_file_is_named_relative_to_the_start_folder(
    script: Peer, capsys: pytest.CaptureFixture[str]
) -> None:
    names = [f"shard-{number}.pt" for number in range(9)]
    for name in names:
        torch.save(OLDER, name)
    script.start_fast_forward()
    for name in names:
        torch.save(WRONG, name)
    os.chdir("..")
    script.finish()
    lists = re.findall("still the older file: (.+);", capsys.readouterr().err)
    assert ", ".join(lists) == ", ".join(names)


def test_a_buffer_stays_wrong_after_the_fast_forward(script: Peer, capsys: pytest.CaptureFixture[str]) -> None:
    script.start_fast_forward()
    best = to_buffer(WRONG)
    script.catch_up()
    Path("best.pt").write_bytes(best.getvalue())
    Path("last.pt").write_bytes(to_buffer(NEWER).getvalue())
    torch.load(best)
    script.finish()
    assert (os.listdir(), len(script.stale_reads)) == (["last.pt"], 1)
    assert "absent: best.pt;" in capsys.readouterr().err


def test_a_file_that_was_opened_before_the_fast_forward_is_absent(script: Peer) -> None:
    with open("model.pt", "wb") as file:
        script.start_fast_forward()
        torch.save(WRONG, file)
    script.finish()
    assert os.listdir() == []


def test_logs_are_written_and_older_checkpoints_are_moved_and_deleted_as_usual(
    script: Peer, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("last.pt", "first.pt"):
        torch.save(OLDER, name)
        os.utime(name, (0, 0))
    script.start_fast_forward()
    os.rename("last.pt", "before.pt")
    torch.save(WRONG, "first.pt")
    os.remove("first.pt")
    with open("log.txt", "a") as log:
        print("step 3", file=log)
    script.finish()
    assert sorted(os.listdir()) == ["before.pt", "log.txt"]
    assert capsys.readouterr().err == ""


@pytest.mark.slow
def test_a_folder_is_renamed_and_deleted_with_its_unsaved_files(
    script: Peer, capsys: pytest.CaptureFixture[str]
) -> None:
    script.start_fast_forward()
    torch.save(WRONG, "config")
    for step in "12":
        os.mkdir("new")
        torch.save(WRONG, "new/model.pt")
        with open("new/config", "a") as file:
            file.write("{}")
        os.rename("new", step)
    shutil.rmtree("1")
    script.finish()
    assert sorted(map(str, Path().rglob("*"))) == ["2", os.path.join("2", "config")]
    assert f"absent: config, {os.path.join('2', 'model.pt')};" in capsys.readouterr().err


def train(script: Peer, run: str, steps: range, keep: Callable[[str, int], str], weights: Weights) -> str:
    """Save after each step, and return the path of the best weights, which are those of step 2."""
    paths = {}
    for step in steps:
        script.step()
        paths[step] = keep(run, step)
        for save in ("path", "temporary folder"):
            WAYS[save][0](weights if step == 2 else NEWER, f"{paths[step]}/{save}.pt")
    return paths[2]


def folder_for_each_run(run: str, step: int) -> str:
    os.makedirs(folder := f"{run}/{step}")
    return folder


def only_the_newest_and_the_best(run: str, step: int) -> str:
    for name in os.listdir():
        if name != "2" or step <= 2:
            shutil.rmtree(name)
    os.mkdir(str(step))
    return str(step)


@pytest.mark.parametrize("keep", [folder_for_each_run, only_the_newest_and_the_best])
@pytest.mark.slow
def test_a_resumed_script_gets_the_best_weights_of_the_interrupted_run(
    keep: Callable[[str, int], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    with Peer(None) as script:
        train(script, "version_0", range(5), keep, OLDER)
        described = script.files.describe()
    for run in ("version_1", "version_2"):
        with Peer(None) as script:
            script.start_fast_forward()
            best = train(script, run, range(5), keep, WRONG)
            script.files.expect(described)
            script.step(catches_up=True)
            described = script.files.describe()
            torch.testing.assert_close([load(f"{best}/{name}") for name in os.listdir(best)], [OLDER, OLDER])
            assert not len(script.stale_reads)
    assert capsys.readouterr().err == ""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["best.pt", "renamed.pt"])
def test_a_resumed_script_does_not_trust_a_file_that_is_older_than_its_checkpoint(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """A host gets such a file if all were killed before the newest results had arrived."""
    with Peer(None) as first:
        first.step()
        torch.save(OLDER, "best.pt")
        os.utime("best.pt", (earlier := os.path.getmtime("best.pt") - 1, earlier))
        first.step()
        torch.save(NEWER, "best.pt")
        described = first.files.describe()
    torch.save(OLDER, "best.pt")
    os.utime("best.pt", (earlier, earlier))
    with Peer(None) as script:
        script.start_fast_forward()
        script.step()
        script.step()
        torch.save(WRONG, name)
        script.files.expect(described)
        script.step(catches_up=True)
        assert "best.pt is older than the checkpoint" in capsys.readouterr().err
        load(name)
        assert len(script.stale_reads)


@pytest.mark.parametrize(
    ("run", "skipped", "content"),
    [
        ({"a/best.pt": 20, "a/last.pt": 30}, {"b/best.pt": 10, "b/last.pt": 30}, b"\0step 20"),
        ({"a/best.pt": 20, "a/last.pt": 30}, {"b/best.pt": 30, "b/last.pt": 30}, b"\0step 20"),
        ({"epoch3/model.pt": 30}, {"epoch1/model.pt": 10}, None),
        ({"a/best.pt": 20, "a/last.pt": 30}, {"b/best.pt": 10, "b/last.pt": 30, "c/last.pt": 30}, None),
    ],
    ids=["earlier best", "later best", "folder of another step", "ambiguous folder"],
)
@pytest.mark.slow
def test_a_file_of_another_step_is_copied_only_from_the_corresponding_folder(
    run: dict[str, int], skipped: dict[str, int], content: bytes | None
) -> None:
    def save(steps: dict[str, int], step: int) -> None:
        for path in (Path(name) for name in steps if steps[name] == step):
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(b"\0skipped" if peer.is_replaying else b"\0step %d" % step)

    with Peer(None) as peer:
        peer.train(lambda step: save(run, step), 1, 40)
        described = peer.files.describe()
    with Peer(None) as peer:
        peer.start_fast_forward()
        peer.files.expect(described)
        peer.train(lambda step: save(skipped, step), 1, 40)
        peer.catch_up()
    path = Path(next(iter(skipped)))
    assert (path.read_bytes() if path.exists() else None) == content
