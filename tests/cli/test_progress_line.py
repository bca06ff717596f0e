"""Tests the line that shows how far a long computation is."""

import io
import time

import pytest
from rich.console import Console

from grapevine.monitoring.terminal.console import ProgressLine


@pytest.mark.parametrize(("is_terminal", "end"), [(False, "\n"), (True, "\r")])
def test_a_long_computation_prints_a_line_each_second(
    monkeypatch: pytest.MonkeyPatch, is_terminal: bool, end: str
) -> None:
    seconds = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: seconds)
    output = io.StringIO()
    line = ProgressLine(Console(file=output, force_terminal=is_terminal))
    for step in range(10):
        line.show(f"step {step}")
        seconds += 0.4
    assert output.getvalue() == f"step 3{end}step 6{end}step 9{end}"
