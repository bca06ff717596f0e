"""Real commands restore registered objects and variables, also from the checkpoints of an earlier release."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from grapevine.scripts.checkpoints.script_checkpoints import newest_header
from tests.scripts.machines import Machine, Start, machines

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = Path(__file__).with_name("averaging.py")
RUN = "run", "--metrics-port", "-1", "--checkpoint", "saved"


def result(process: Machine) -> Any:
    assert "restore" not in process.finish()
    return json.loads(process.printed("(?<=RESULT ).*"))


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> Any:
    with machines(tmp_path_factory.mktemp("plain")) as start:
        return pytest.approx(result(start(str(SCRIPT))), abs=1e-5)


@pytest.mark.parametrize("split", ["calls", "loader"])
def test_a_checkpoint_of_format_3_continues(split: str, machine: Start, tmp_path: Path, expected: Any) -> None:
    shutil.copy(SCRIPT, tmp_path)
    found = newest_header(shutil.copytree(SCRIPT.parent / "format-3" / split, tmp_path / "saved"))
    assert found is not None
    assert found[0].format == 3
    resumed = machine(*RUN, "--local", "1", "--split", split, "--resume-changed", SCRIPT.name)
    assert result(resumed) == expected
    assert f"step {found[0].steps}" in resumed.output


@pytest.mark.parametrize(
    "options",
    ["--local 1", pytest.param("--local 1 --split loader", marks=pytest.mark.nightly), "--local 2 --partition own"],
)
def test_a_script_that_exits_in_its_loop_gets_its_state_back(
    options: str, machine: Start, tmp_path: Path, expected: Any
) -> None:
    shutil.copy(SCRIPT, tmp_path)
    words = *RUN, "--checkpoint-every", "0.1", *options.split(), SCRIPT.name
    machine(*words, EXIT_AT="20", PAUSE="0.1").finish()
    resumed = machine(*words)
    assert result(resumed) == expected, resumed.output
    assert "processes 2" in resumed.output
