"""Tests bench/round_cost.py, which measures the CPU time of a gossip round."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "bench" / "round_cost.py"


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="it reads the CPU clock of another process")
def test_it_prints_the_cost_of_a_round() -> None:
    options = ["--megabytes", "0.1", "--steps", "2", "--step-seconds", "0.01", "--no-mix-gradients"]
    done = subprocess.run([sys.executable, PROGRAM, *options], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    number, _, unit = done.stdout.partition(" ")
    assert float(number) > 0
    assert unit == "ms of CPU per step, peer and MB\n"
