"""Tests the files through which a training loop and its daemon exchange vectors."""

import errno
import os
import shutil
import tempfile
from pathlib import Path

import pytest

from grapevine.channel.shared_memory import make_file, make_vector_file


def test_another_folder_is_used_if_that_for_temporary_files_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make, folders = tempfile.mkstemp, {None: tmp_path / "full", "/dev/shm": tmp_path / "shared"}
    for folder in folders.values():
        folder.mkdir()

    def make_in(prefix: str, dir: str | None) -> tuple[int, str]:
        descriptor, name = make(prefix=prefix, dir=folders[dir])
        if dir is None:
            os.close(descriptor)
            descriptor = os.open(name, os.O_RDONLY)  # so that writing fails
        return descriptor, name

    monkeypatch.setattr(tempfile, "mkstemp", make_in)
    path = make_file(3_000_000)
    assert path.parent == folders["/dev/shm"]
    assert path.read_bytes() == bytes(3_000_000)
    assert not list(folders[None].iterdir())


@pytest.mark.parametrize(("free", "folder"), [(2 << 30, "memory"), (64 << 20, "disk"), (None, "disk")])
def test_a_vector_is_in_main_memory_only_if_that_folder_has_ample_room(
    free: int | None, folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("disk", "memory")[: 2 if free else 1]:
        (tmp_path / name).mkdir()
    usage = shutil.disk_usage
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage(path)._replace(free=free or 1 << 40))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "disk"))
    monkeypatch.setattr("grapevine.channel.shared_memory.MEMORY_FOLDER", str(tmp_path / "memory"))
    path = make_vector_file(1000)
    assert (path.parent.name, path.read_bytes()) == (folder, bytes(4000))


def test_an_error_names_the_folder_for_temporary_files(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_space(prefix: str, dir: str | None) -> tuple[int, str]:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(tempfile, "mkstemp", no_space)
    with pytest.raises(
        OSError, match=r"No space left on device: the folder .* needs 3 MB; set TMPDIR to another folder"
    ):
        make_file(3_000_000)
