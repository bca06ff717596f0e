"""Tests that a cluster trains without what only Linux has. tests/scripts/loader/test_run.py tests the same with a script."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

HOME = Path(__file__).parents[2]
OTHER_SYSTEM = Path(__file__).with_name("other_system")


@pytest.mark.slow
@pytest.mark.processes
def test_a_cluster_trains_without_what_only_linux_has(tmp_path: Path) -> None:
    words = ["up", "--peers", "2", "--max-rounds", "20", "--checkpoint", "checkpoints"]
    words += ["--report", "report.json", "--save", "model.safetensors"]
    environment = {**os.environ, "PYTHONPATH": f"{OTHER_SYSTEM}{os.pathsep}{HOME}"}
    command = [sys.executable, "-m", "grapevine", *words]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=150)
    assert done.returncode == 0, done.stderr
    assert json.loads((tmp_path / "report.json").read_text())["rounds"] == 20
    assert (tmp_path / "model.safetensors").exists()
