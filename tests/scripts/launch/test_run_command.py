"""Tests how `grapevine run` starts the copies of a script. Here they run short programs without torch."""

import os
import sys
import tempfile
from pathlib import Path

import pytest

from grapevine.channel.variables import CORES, FILES
from grapevine.options.request import ClusterRequest
from grapevine.scripts.launch.local import processes as launcher
from tests.ports import free_address

#: The first copy fails when the other one has written a file. The other one never ends.
PROGRAM = """
import os, sys, time
folder = os.environ[sys.argv[2]]
if sys.argv[1] == "1":
    open(folder + "/model.pt", "w").close()
    time.sleep(600)
while "model.pt" not in os.listdir(folder):
    time.sleep(0.01)
sys.exit(3)
"""


@pytest.mark.slow
async def test_if_the_first_copy_fails_the_others_end_and_leave_no_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        launcher,
        "_command",
        lambda number, request, words: [sys.executable, "-I", "-S", "-c", PROGRAM, str(number), FILES],
    )
    request = ClusterRequest([free_address()], {"metrics_port": -1}, num_loops=2)
    assert await launcher.launch(request, ["train.py"], is_module=False, log_dir=None) == 3
    assert os.listdir(tmp_path) == []


def test_the_copies_share_the_cores_that_this_process_may_use(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slurm and containers allow only some of them."""
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "process_cpu_count", lambda: 8)
    found = launcher._resources(1, 2)
    assert (found["OMP_NUM_THREADS"], found[CORES]) == ("4", "8")


def test_a_tracker_shows_one_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    assert [launcher._resources(number, 2).get("WANDB_MODE") for number in range(2)] == [None, "disabled"]
