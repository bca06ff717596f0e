"""Tests that a script starts its child processes as with `python`. test_results.py has those that train."""

import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from grapevine.scripts.children import Children


def test_a_command_can_be_any_iterable(tmp_path: Path) -> None:
    cluster = SimpleNamespace(has_trained=True, is_used=True)
    with Children(cast(Any, cluster), ["0", "{}"], {}, tmp_path).watched():
        assert subprocess.check_output(cast(Any, map(str, ["echo", 3]))) == b"3\n"
        assert subprocess.check_output("echo 4", shell=True) == b"4\n"
