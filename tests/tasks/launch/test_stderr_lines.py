"""Tests that text on standard error appears above the live table in the terminal, and does not overwrite it."""

import io
import os
import subprocess
import sys

import pytest
from rich.console import Console

from grapevine.monitoring.terminal.console import MAX_LINE_BYTES, lines_above


def write_and_fail() -> None:
    os.write(2, b"peer 3 died [red]\nhalf ")
    subprocess.run(["sh", "-c", "echo of a child >&2"], check=True, timeout=20)
    os.write(2, b"\xff\n\n" + b"x" * (MAX_LINE_BYTES + 10) + b"\nno end of line")
    raise ZeroDivisionError


def test_all_output_on_standard_error_is_printed_through_the_console() -> None:
    console, before = Console(file=io.StringIO(), width=60), os.fstat(2)
    with pytest.raises(ZeroDivisionError), lines_above(console):
        write_and_fail()
    assert os.path.samestat(os.fstat(2), before)
    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert text.startswith("peer 3 died [red]\nhalf of a child\n\ufffd\n\nx")
    assert text.count("x") == MAX_LINE_BYTES + 10
    assert text.endswith("x\nno end of line\n")


def test_a_child_process_that_still_runs_does_not_block_the_end() -> None:
    """Child processes inherit the pipe to which standard error is redirected, and keep it open. For instance, the fork server runs longer
    than the live view. The end of the live view must not wait for it."""
    with lines_above(Console(file=io.StringIO())):
        child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    assert child.poll() is None
    child.communicate(b"\n", timeout=20)
    assert child.returncode == 0
