"""Real commands restore registered objects and variables, also from the checkpoints of an earlier release."""

import json
import os
import shutil
import signal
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
@pytest.mark.parametrize("number", [3, 4])
def test_an_older_checkpoint_continues(split: str, number: int, machine: Start, tmp_path: Path, expected: Any) -> None:
    shutil.copy(SCRIPT, tmp_path)
    found = newest_header(shutil.copytree(SCRIPT.parent / f"format-{number}" / split, tmp_path / "saved"))
    assert found is not None
    assert found[0].format == number
    resumed = machine(*RUN, "--local", "1", "--split", split, *["--resume-changed"] * (number == 3), SCRIPT.name)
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


#: Each step is the last one before an evaluation.
WITH_STRINGS = """
import os, time, torch

torch.manual_seed(0)
model, loader = torch.nn.Linear(2, 1), torch.utils.data.DataLoader(torch.randn(8, 2), 8)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
last, changes, verdict = "", 0, ""
for epoch in range(40):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if epoch == 4:
            verdict = f"{model.bias.detach().untyped_storage().tolist()}"  # no replay reproduces this
    if (text := str(model.weight)) != last:
        last, changes = text, changes + 1
    if "STOP" in os.environ and epoch > 6:
        print("stop here", flush=True)
        time.sleep(1)
print("strings", changes, verdict)
"""


@pytest.mark.parametrize(
    "options", ["--split loader", pytest.param("--algorithm ring-all-reduce", marks=pytest.mark.nightly)]
)
def test_a_resumed_script_has_the_strings_of_the_run(options: str, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(WITH_STRINGS)
    words = *RUN, "--local", "1", *options.split()
    stopped = machine(*words, "train.py", STOP="1")
    stopped.wait_for("stop here")
    os.kill(stopped.pid, signal.SIGTERM)
    stopped.finish(128 + signal.SIGTERM)
    resumed, whole = machine(*words, "train.py"), machine(*words, "--checkpoint", "other", "train.py")
    assert "skips the steps before it" in resumed.finish()
    assert resumed.wait_for("^strings .*\n") == whole.wait_for("^strings 40 .*\n")
