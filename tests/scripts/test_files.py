"""Tests that several copies of a script can run in the same folder."""

import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import safetensors.torch
import torch

from grapevine.scripts.runtime.file_access import paths as files
from grapevine.scripts.runtime.file_access.layer import FileLayer
from grapevine.scripts.runtime.file_access.policy import paused
from grapevine.scripts.runtime.file_access.stage import Workplace
from grapevine.scripts.system.mirror import OUTSIDE


class Training:
    """folder: contains what this copy writes."""

    files: FileLayer
    folder: Path


@pytest.fixture
def training(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Training]:
    """Be the second copy of a script that runs in the folder `tmp_path`. Files of the first copy contain "first"."""
    monkeypatch.chdir(tmp_path)
    for name in ("log.csv", "old.pt", "best.pt"):
        Path(name).write_text("first\n")
        os.utime(name, (0, 0))
    training = Training()
    training.folder = tmp_path_factory.mktemp("own") / OUTSIDE
    training.files = FileLayer(Workplace(private=training.folder.parent, started_at=1e9))
    with training.files.active():
        yield training


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.slow
def test_a_late_copy_does_not_delete_the_results_of_the_first_one(training: Training, tmp_path: Path) -> None:
    """Scripts often begin by deleting the checkpoints of an earlier run."""
    os.utime("best.pt")
    os.mkdir("new")
    os.remove("old.pt")
    os.remove("best.pt")
    shutil.rmtree("new")
    assert names(tmp_path) == ["best.pt", "log.csv", "new"]


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_copy_releases_its_lock_file(training: Training, has_begun: bool) -> None:
    if has_begun:
        training.files.begin_training()
    for _ in range(2):
        os.close(os.open("data.lock", os.O_WRONLY | os.O_CREAT | os.O_EXCL))
        os.unlink("data.lock")
    assert not os.path.lexists("data.lock")


def test_before_the_first_step_a_copy_deletes_its_temporary_folder(training: Training, tmp_path: Path) -> None:
    before = names(tmp_path)
    with tempfile.TemporaryDirectory(dir=".") as folder:
        Path(folder, "part.csv").write_text("own")
    assert names(tmp_path) == before


def test_only_the_first_copy_writes_results(training: Training, tmp_path: Path) -> None:
    before = names(tmp_path)
    training.files.begin_training()
    with open("log.csv", "a") as log:
        log.write("second\n")
    Path("result.json").write_text("{}")
    assert Path("log.csv").read_text() == "first\nsecond\n"
    assert os.path.exists("result.json")
    assert not os.path.exists("other.json")
    assert names(tmp_path) == before
    with paused(), os.fdopen(os.open("log.csv", os.O_RDONLY)) as log:
        assert log.read() == "first\n"


def test_a_log_that_is_open_at_the_first_step_is_written_by_the_first_copy_only(
    training: Training, tmp_path: Path
) -> None:
    before = sorted([*names(tmp_path), "new.csv"])
    Path("old.pt").write_text("the first copy has already written this file")
    with open("log.csv", "a") as log, Path("log.csv").open("a") as same, open("new.csv", "w") as table:
        table.write("epoch,loss\n")
        log.write("header\n")
        log.flush()
        training.files.begin_training()
        log.write("second\n")
        log.flush()
        same.write("third\n")
        table.write("0,0.5\n")
    assert Path("log.csv").read_text() == "first\nheader\nsecond\nthird\n"
    assert Path("new.csv").read_text() == "epoch,loss\n0,0.5\n"
    assert names(tmp_path) == before
    for name, text in (("log.csv", b"first\n"), ("old.pt", b"first\n"), ("new.csv", b"epoch,loss\n")):
        with paused(), os.fdopen(os.open(name, os.O_RDONLY), "rb") as common:
            assert common.read() == text


def test_a_checkpoint_can_replace_an_older_one(training: Training, tmp_path: Path) -> None:
    before = names(tmp_path)
    torch.save(torch.ones(2), "new.tmp")  # also before the first step
    training.files.begin_training()
    os.replace("new.tmp", "best.pt")
    assert torch.equal(torch.load("best.pt"), torch.ones(2))
    for _ in range(3):
        torch.save(torch.ones(3), "new.tmp")
        os.replace("new.tmp", "best.pt")
    assert len(names(training.folder)) == 1
    os.remove("old.pt")
    os.remove("best.pt")
    assert names(tmp_path) == before
    assert not names(training.folder)


def test_a_checkpoint_can_be_copied_linked_and_moved_from_a_temporary_file(training: Training, tmp_path: Path) -> None:
    before = names(tmp_path)
    training.files.begin_training()
    descriptor, temporary = tempfile.mkstemp()
    with os.fdopen(descriptor, "wb") as file:
        torch.save(torch.ones(2), file)
    shutil.move(temporary, "last.pt")
    shutil.copy2("last.pt", "copy.pt")
    os.symlink("copy.pt", "best.pt")
    assert torch.equal(torch.load("best.pt"), torch.ones(2))
    assert names(tmp_path) == before
    assert not os.path.exists(temporary)


def test_paths_can_be_keyword_arguments(training: Training, tmp_path: Path) -> None:
    before = names(tmp_path)
    training.files.begin_training()
    torch.save(obj=torch.ones(2), f="a.pt")
    safetensors.torch.save_file({"x": torch.ones(3)}, filename="b.safetensors")
    os.rename(src="a.pt", dst="c.pt")
    assert len(torch.load(f="c.pt")) == 2
    with safetensors.safe_open("b.safetensors", "pt") as saved:
        assert len(saved.get_tensor("x")) == 3
    assert names(tmp_path) == before


def test_folders_of_checkpoints_can_be_moved_and_deleted(training: Training, tmp_path: Path) -> None:
    """Frameworks keep only the last checkpoints. The others must not fill the disk."""
    training.files.begin_training()
    os.makedirs("step-1.tmp/model")
    torch.save(torch.ones(2), "step-1.tmp/model/weights.pt")
    os.rename("step-1.tmp", "step-1")
    assert torch.equal(torch.load("step-1/model/weights.pt"), torch.ones(2))
    shutil.rmtree("step-1")
    assert not names(training.folder)


def test_results_can_be_in_the_folder_for_temporary_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As with `--output_dir /tmp/results`. Compilers also write there, and other processes read their files."""
    monkeypatch.setattr(files, "TEMPORARY", tmp_path)
    monkeypatch.setattr(files, "SYSTEM_FOLDERS", (tmp_path,))
    monkeypatch.setattr(sys, "argv", ["train.py", f"--output_dir={tmp_path}/results"])
    for name in ("results", "compiler", "here"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "here")
    with (layer := FileLayer(Workplace(private=tmp_path / "own"))).active():
        layer.begin_training()
        for name in ("results", "compiler"):
            (tmp_path / name / "file.txt").write_text("second")
    assert names(tmp_path / "results") == []
    assert names(tmp_path / "compiler") == ["file.txt"]


def test_a_script_can_prepare_data_and_use_temporary_files(training: Training, tmp_path: Path) -> None:
    Path("data.txt").write_text("text")
    training.files.begin_training()
    Path(".cache").mkdir()
    Path(".cache/compiled").write_text("code")
    shutil.rmtree(".cache")
    assert {"data.txt"} == {*names(tmp_path)} - {"log.csv", "old.pt", "best.pt"}


def test_a_library_in_c_can_read_what_datasets_has_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    for folder, has_begun in (("data", False), ("hf", True)):
        os.mkdir(folder)
        with (layer := FileLayer(Workplace(private=tmp_path / "own"))).active():
            if has_begun:
                layer.begin_training()
            with tempfile.NamedTemporaryFile(dir=folder, delete=False) as file:
                Path(file.name).write_bytes(b"rows")
            shutil.move(file.name, f"{folder}/cache.arrow")
        assert Path(folder, "cache.arrow").read_bytes() == b"rows"


def test_the_place_of_the_model_is_known_after_it_was_moved(tmp_path: Path) -> None:
    with (layer := FileLayer()).active():
        torch.save({"weight": torch.ones(2)}, tmp_path / "new.tmp")
        os.replace(tmp_path / "new.tmp", tmp_path / "best.ckpt")
        assert layer.place_of_model() == tmp_path / "best.ckpt"
        (tmp_path / "last").mkdir()
        with (tmp_path / "last" / "model").open("wb") as file:
            torch.save({"weight": torch.ones(2)}, file)
        torch.save(torch.ones(2), tmp_path / "samples.pt")
        assert layer.place_of_model() == tmp_path / "last" / "model"


def test_another_copy_may_have_created_a_folder(tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    with FileLayer(Workplace(started_at=time.time() - 100)).active():
        os.makedirs(tmp_path / "new")
    with FileLayer(Workplace(started_at=time.time() + 100)).active(), pytest.raises(FileExistsError):
        os.makedirs(tmp_path / "new")
