"""Tests that the texts of `--help` are those of help.txt. If they must change, run this test with WRITE_SEEN=1."""

import os
from pathlib import Path
from typing import Final

import pytest

from grapevine.cli.app import app
from tests.conftest import Grapevine

FILE: Final = Path(__file__).parent / "help.txt"
COMMANDS: Final = [command.name or command.callback.__name__ for command in app.registered_commands if command.callback]


def test_the_help_texts(grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    text = "\n".join(
        grapevine(*words).out
        for words in [["-h"], ["run", "--help"], ["peer", "--help-all"], *([name, "-h"] for name in COMMANDS)]
    )
    assert "<bool>" not in text
    if "WRITE_SEEN" in os.environ:
        FILE.write_text(text)
    assert text == FILE.read_text()
