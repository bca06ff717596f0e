"""Tests that the processes of a task hash strings alike."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

#: Replaces the first library that the command line imports, and ends the command there.
PROBE = "import os; print(os.environ.get('PYTHONHASHSEED'), hash('word'), flush=True); os._exit(0)"


def output(folder: Path, *command: str, **variables: str) -> str:
    (folder / "typer.py").write_text(PROBE)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    environment["PYTHONPATH"] = os.pathsep.join([str(folder), *sys.path])
    return subprocess.check_output(command, env=environment | variables, text=True, timeout=120)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["up", "peer", "join", "simulate", "compare", "export"])
def test_the_commands_of_tasks_have_a_fixed_hash_seed(tmp_path: Path, command: str) -> None:
    expected = output(tmp_path, sys.executable, "-c", PROBE, PYTHONHASHSEED="0")
    assert output(tmp_path, sys.executable, "-P", "-m", "grapevine", command) == expected


@pytest.mark.parametrize(("given", "used"), [("", "0"), ("7", "7"), ("random", "random")])
def test_the_hash_seed_of_the_user_wins(tmp_path: Path, given: str, used: str) -> None:
    program = str(Path(sys.executable).with_name("grapevine"))
    assert output(tmp_path, program, "up", PYTHONHASHSEED=given).split()[0] == used


def test_a_program_that_calls_the_command_line_is_not_restarted(tmp_path: Path) -> None:
    assert output(tmp_path, sys.executable, "-c", "import grapevine.__main__", "up").startswith("None ")
