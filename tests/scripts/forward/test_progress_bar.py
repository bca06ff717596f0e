"""Tests the progress of a fast-forward, with and without a terminal."""

import os
import sys

import pytest

from grapevine.scripts.forward.hooks.recovery import progress_bar
from grapevine.scripts.forward.hooks.recovery.progress_bar import ProgressBar
from grapevine.scripts.system.status_line import BACK, BELOW


@pytest.mark.parametrize(
    ("growth", "end"), [(0, "1000, 0:01:09 left"), (5, "1155, 0:02:49 left"), (10, "1310, not catching up")]
)
def test_a_log_gets_an_occasional_line(growth: int, end: str, capfd: pytest.CaptureFixture[str]) -> None:
    bar = ProgressBar()
    for second in range(40):
        bar.update(10 * second, 1000 + growth * second, second)
    assert capfd.readouterr().err.splitlines()[1:] == [f"grapevine: this peer is fast-forwarding: step 310 of {end}"]


def test_the_bar_gives_way_to_the_script(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress_bar, "has_terminal", lambda: True)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((55, 24)))
    bar = ProgressBar()
    bar.update(0, 100, 0.0)
    bar.update(50, 100, 2.0)
    sys.stderr.write("during\n")
    bar.close()
    sys.stderr.write("after\n")
    shown, erased = f"{BELOW}grapevine: fast-forwarding [######------] 50/100 steps{BACK}", BELOW + BACK
    assert capfd.readouterr().err == f"{shown}{erased}during\n{shown}{erased}after\n"
