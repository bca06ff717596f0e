"""Tests `grapevine run` with training scripts that were not written for Grapevine, in the style of the frameworks' tutorials.

Two machines must share the work, and both must end with the weights and the logged figures of `python`. `make test-scripts` installs the
frameworks and runs these tests."""

from __future__ import annotations

import json
import math
import os
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.script.calls.imagined import SCRIPTS, habits

pytestmark = [pytest.mark.scripts, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

RUN = ("-m", "grapevine", "run", "--metrics-port", "-1")
FRAMEWORKS = [
    "trainer_accumulation",
    "trainer_rows",
    "trl_sft",
    "trl_dpo",
    "sentence_embeddings",
    "accelerate_loop",
    "lightning_module",
    "gan",
    "nano_gpt",
]
#: A machine computes at most this fraction of the samples. The first calls are whole, because they are measured.
MOST_ROWS = 0.8

Results = dict[str, dict[str, Any]]


@contextmanager
def started(folder: Path, *words: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python in a new folder, with its output in output.log. At the end of the block, wait for its success."""
    folder.mkdir()
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1", **variables}
    with (
        (folder / "output.log").open("w") as log,
        subprocess.Popen([sys.executable, *words], cwd=folder, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
            assert process.wait(500) == 0, (folder / "output.log").read_text()[-3000:]
        finally:
            process.terminate()


def results(log: Path) -> Results:
    found = [json.loads(line[7:]) for line in log.read_text().splitlines() if line.startswith("RESULT ")]
    return {each["name"]: each for each in found}


def alone_and_shared(folder: Path, script: str, pause: float) -> tuple[Results, list[Results]]:
    """Return (the results of `python`, those of two processes). pause: the seconds for each sample."""
    path = str(SCRIPTS / f"{script}.py")
    with started(folder / "alone", path, PAUSE="0"):
        pass
    with started(folder / "shared", *RUN, "--local", "2", "--log-dir", "logs", path, PAUSE=str(pause)):
        pass
    logs = [folder / "shared" / "logs" / f"peer-{number}.log" for number in range(2)]
    return results(folder / "alone" / "output.log"), [results(log) for log in logs]


def assert_same(found: dict[str, Any], expected: dict[str, Any], tolerance: float = 1e-4) -> None:
    distance = math.dist(found["weights"], expected["weights"]) / math.hypot(*expected["weights"])
    assert distance <= tolerance, found["name"]
    assert found["figures"] == pytest.approx(expected["figures"], rel=10 * tolerance, abs=tolerance / 10), found["name"]


@pytest.mark.parametrize("script", FRAMEWORKS)
def test_two_processes_share_the_work_and_have_the_result_of_one(script: str, tmp_path: Path) -> None:
    alone, (first, second) = alone_and_shared(tmp_path, script, 0.02)  # sharing must pay on a busy computer too
    assert_same(first[script], alone[script])
    if second:  # it is stopped when the first process has ended
        assert_same(second[script], alone[script])
    assert first[script]["rows"] <= MOST_ROWS * alone[script]["rows"]


def test_each_habit_has_the_result_of_one_process(tmp_path: Path) -> None:
    alone, (first, second) = alone_and_shared(tmp_path, "habits", 0.008)
    assert first.keys() == habits.HABITS.keys()
    # On a busy computer the second process falls behind. The models that it drops during its fast-forward have old weights.
    is_in_step = "fast-forward" not in (tmp_path / "shared" / "logs" / "peer-1.log").read_text()
    for name, habit in habits.HABITS.items():
        if habit.tolerance is not None:
            assert_same(first[name], alone[name], habit.tolerance)
        if name in second and is_in_step:
            assert_same(second[name], first[name], habit.tolerance or 1e-6)
    shared = [name for name, habit in habits.HABITS.items() if habit.shares]
    assert sum(first[name]["rows"] for name in shared) < sum(alone[name]["rows"] for name in shared)


def test_a_machine_that_joins_a_trainer_late_has_the_result_of_one(tmp_path: Path) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    path, variables = str(SCRIPTS / "trl_sft.py"), {"STEPS": "100", "GRAPEVINE_SECRET": secrets.token_urlsafe(32)}
    words = (*RUN, "--join", address, "--min-peers", "1", path)
    with started(tmp_path / "alone", path, PAUSE="0", **variables):
        pass
    with started(tmp_path / "first", *words, PAUSE="0.016", **variables) as first:
        while "'loss'" not in (tmp_path / "first" / "output.log").read_text():
            assert first.poll() is None
            time.sleep(0.1)
        with started(tmp_path / "late", *words, PAUSE="0.016", **variables):
            pass
    alone, *machines = (results(tmp_path / name / "output.log")["trl_sft"] for name in ("alone", "first", "late"))
    for machine in machines:
        assert_same(machine, alone)
        assert machine["rows"] < alone["rows"]
    assert "has fast-forwarded" in (tmp_path / "late" / "output.log").read_text()
