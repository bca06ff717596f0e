"""Tests the common order of the files in a folder."""

import glob
import os
import shutil
from pathlib import Path

import pytest

from grapevine.scripts.runtime.file_access.listing_order import common_order, sorted_order


def test_the_first_order_of_the_same_names_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    agreed: dict[int, bytes] = {}
    for own, common in (("cadb", "cadb"), ("bdca", "cadb"), ("abcd", "cadb"), ("ecab", "ecab")):
        monkeypatch.setattr(os, "listdir", lambda path, own=own: [*own])
        with common_order(agreed.setdefault):
            assert os.listdir("data") == [*common]


def test_all_ways_to_list_a_folder_have_the_common_order(tmp_path: Path) -> None:
    names = [f"{number:02}.txt" for number in range(20)]
    for name in (*names[::2], *names[1::2]):
        (tmp_path / name).touch()
    with sorted_order():
        for paths in (tmp_path.iterdir(), tmp_path.glob("*.txt"), tmp_path.rglob("*"), glob.glob(f"{tmp_path}/*")):
            assert [*map(os.path.basename, paths)] == names
        assert next(os.walk(tmp_path))[2] == names


@pytest.mark.parametrize("answer", [b"", b"\xff" * 12])
def test_the_order_of_another_folder_is_ignored(answer: bytes, tmp_path: Path) -> None:
    for name in "bca":
        (tmp_path / name).touch()
    own = os.listdir(tmp_path)
    with common_order(lambda key, value: answer):
        assert os.listdir(tmp_path) == [entry.name for entry in os.scandir(tmp_path)] == own
        shutil.rmtree(tmp_path)
