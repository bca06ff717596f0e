"""Tests `write_atomically`."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from grapevine.system.output import write_atomically


def test_a_private_file_takes_no_permissions_from_the_link_that_it_replaces(tmp_path: Path) -> None:
    (public := tmp_path / "public").write_bytes(b"old")
    (key := tmp_path / "key").symlink_to(public)
    write_atomically(key, b"new", 0o600)
    assert (key.read_bytes(), key.lstat().st_mode & 0o777, public.read_bytes()) == (b"new", 0o600, b"old")


def test_a_failed_write_leaves_only_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (path := tmp_path / "note").write_bytes(b"old")
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError("full")))
    with pytest.raises(OSError, match="full"):
        write_atomically(path, b"new")
    assert {each: each.read_bytes() for each in tmp_path.iterdir()} == {path: b"old"}
