"""Tests what a script of `grapevine run` waits for and inherits. The command has a new interpreter, as it has for users."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: Runs the command. Its imports of torch and grpc wait until the script has begun.
COMMAND = """
import os, runpy, sys, time

def hold(event, arguments):
    if event == "import" and arguments[0] in ("torch", "grpc"):
        until = time.monotonic() + 45
        while not os.path.exists("begun"):
            assert time.monotonic() < until, f"the script waits until the command has imported {arguments[0]}"
            time.sleep(0.05)

sys.addaudithook(hold)
runpy.run_module("grapevine", run_name="__main__")
"""
SCRIPT = """
import os
open("begun", "w").close()
print(os.environ.get("OPENBLAS_NUM_THREADS"))
"""


@pytest.mark.parametrize(("num_workers", "threads"), [pytest.param("1", None, marks=pytest.mark.nightly), ("2", "3")])
def test_a_script_begins_before_the_daemon_loads_and_keeps_the_threads_of_numpy(
    tmp_path: Path, num_workers: str, threads: str | None
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    (temporary := tmp_path / ".temporary").mkdir()
    variables = {**os.environ, "TMPDIR": str(temporary), "OPENBLAS_NUM_THREADS": threads}
    done = subprocess.run(
        [sys.executable, "-c", COMMAND, "run", "--local", num_workers, "train.py"],
        cwd=tmp_path,
        env={name: value for name, value in variables.items() if value is not None},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, f"{threads}\n"), done.stderr
    assert not [*temporary.glob("grapevine-*")]
