"""Tests that a script which skips steps does not replace the checkpoints of an earlier process."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from grapevine.script.file_access.kept_files import KeptFiles

WEIGHTS = {"weight": torch.ones(1)}


def into_open_file(name: str) -> None:
    with Path(name).open("wb") as file:
        torch.save(WEIGHTS, file)
        os.fsync(file.fileno())


def temporary() -> str:
    torch.save(WEIGHTS, "temporary")
    return "temporary"


WAYS: dict[str, Callable[[str], object]] = {
    "torch": lambda name: torch.save(WEIGHTS, f=name),
    "safetensors": lambda name: save_file(WEIGHTS, name),
    "open": into_open_file,
    "move": lambda name: shutil.move(temporary(), name),
    "copy": lambda name: shutil.copyfile(temporary(), name),
}


@pytest.mark.parametrize("save", WAYS.values(), ids=WAYS)
def test_only_earlier_files_stay_and_only_in_skipped_steps(
    save: Callable[[str], object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("best.pt").write_bytes(b"earlier")
    is_skipping = True
    with KeptFiles(lambda: is_skipping).active():
        save("best.pt")
        save("new.pt")
        assert Path("best.pt").read_bytes() == b"earlier"
        assert b"weight" in Path("new.pt").read_bytes()
        is_skipping = False
        save("best.pt")
    assert b"weight" in Path("best.pt").read_bytes()
