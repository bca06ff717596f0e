"""Tests with real processes that `grapevine run` leaves the files of `python`, also with commands, child processes and shared folders."""

import os
import signal
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from tests.ports import free_address
from tests.scripts.machines import Start
from tests.scripts.programs.open_end import OpenEnd
from tests.scripts.test_machines import QUIET, SEEDED, weights

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: Writes in ways that no function of Python sees, to the folder in its argument.
WRITING: Final = """
import sqlite3

os.makedirs(run := os.path.join(sys.argv[1], f"run-{time.time_ns()}"))
database = sqlite3.connect(os.path.join(sys.argv[1], "steps.db"))
database.execute("create table steps (step)")

def record(step):
    database.execute("insert into steps values (?)", (step,))
    database.commit()
    with open(b"steps.log", "a") as log:
        print(step, file=log)

model, optimizer = make()
train(model, optimizer, steps=int(sys.argv[2]), after_backward=record)
with open(f"{run}/bias", "wb") as file:
    file.write(model[0].bias.detach().numpy().tobytes())
assert torch.equal(torch.from_file(f"{run}/bias", size=8), model[0].bias)
"""
LAUNCHER: Final = f"""#!{sys.executable}
import os, subprocess, sys

subprocess.run([sys.executable, "prepare.py"], check=True)
os.system("true download.py")
subprocess.check_call([sys.executable, "train.py", *sys.argv[1:]])
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """Return the folder of the script, without the logs of the test."""
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "train.py").write_text(SEEDED + WRITING)
    return tmp_path / "home"


def assert_written_once(home: Path, results: Path, num_steps: int) -> None:
    with closing(sqlite3.connect(results / "steps.db")) as database:
        assert [step for (step,) in database.execute("select step from steps")] == [*range(num_steps)]
    assert (home / "steps.log").read_text().split() == [*map(str, range(num_steps))]
    assert (max(results.glob("run-*")) / "bias").exists()
    assert not [*home.glob(".*")]


def test_a_command_shares_the_training_of_its_child_and_writes_once(machine: Start, home: Path, tmp_path: Path) -> None:
    (home / "prepare.py").write_text("print('prepared')")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "launch").write_text(LAUNCHER)
    (tmp_path / "bin" / "launch").chmod(0o700)
    words, results = [*QUIET, "--local", "2", "--min-peers", "2"], tmp_path / "results"
    path = f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}"
    output = machine(*words, "launch", str(results), "8", folder=home, PATH=path).finish()
    assert_written_once(home, results, 8)
    assert len([*results.glob("run-*")]) == 1
    assert "2 peers: speedup " in output
    assert "child process (true download.py); training in a child process is not distributed" in output
    assert "exit code" not in output
    assert "without a step" not in output


@pytest.mark.nightly
def test_the_results_in_a_shared_folder_outlive_the_machine_that_writes_them(
    machine: Start, home: Path, open_end: OpenEnd
) -> None:
    words = [*QUIET, "--join", free_address(), "train.py", "out", "0"]
    first = machine(*words, folder=home)
    first.wait_until_ahead("^step ")
    second = machine(*words, folder=home)
    second.wait_for("connected to|joined")
    second.wait_for("this peer fast-forwarded")
    assert len([*home.glob("out/run-*")]) == 1
    os.kill(first.pid, signal.SIGKILL)  # only the command, which must take its script with it
    first.finish(-signal.SIGKILL)
    second.wait_for("takes over writing the results")
    output_of_first = first.output
    second.wait_for_more("^step ", 5)
    open_end.end()
    output = second.finish()
    assert weights(output)
    assert first.output == output_of_first
    assert_written_once(home, home / "out", output.count("\nstep "))
