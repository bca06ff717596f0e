"""Times the whole commands of a user's scripts for goals.py.

Each subfolder with a file `command` has a script, which runs in this subfolder and without a network. The file has the arguments of
Python, after any variables: `DATA=images train.py --batch 64`. A file `ddp-command` has the same for torchrun with two processes, and
should give the same global batch. `#` starts a comment.
"""

from __future__ import annotations

import shlex
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from support.runs import MAX_SECONDS, Result, Run, commands, started, summary


def runs_of(name: str) -> list[Run]:
    """Return the runs of the script in the subfolder with this name."""
    return [
        Run(f"{name}: one thread", name, "alone"),
        Run(f"{name}: `--local 2`", name, machines=2),
        Run(f"{name}: two threads", name, "alone", threads=2),
        Run(f"{name}: DDP", name, "ddp", 2),
    ]


def command_file(run: Run, folder: Path) -> Path:
    return folder / run.script / ("ddp-command" if run.method == "ddp" else "command")


def execute(run: Run, folder: Path, host: Sequence[str]) -> Result | None:
    """Run a script once. Return None if it fails. host: the words that run a command in a network namespace."""
    file = command_file(run, folder).absolute()
    words = shlex.split(file.read_text(), comments=True)
    variables = list(takewhile(lambda word: "=" in word, words))
    command = [*host, "env", "-C", str(file.parent), *variables, *commands(run, words[len(variables) :], "")[0]]
    with tempfile.TemporaryDirectory() as name:
        began = time.monotonic()
        with started([command], run, Path(name)) as (process,), suppress(subprocess.TimeoutExpired):
            process.wait(MAX_SECONDS)
        whole, errors = time.monotonic() - began, Path(name, "0.err").read_text(errors="replace")
    if process.returncode:
        print(f"failed with exit code {process.returncode}: {shlex.join(command)}\n{errors[-8000:]}", flush=True)
        return None
    return {**summary(errors), "whole": round(whole, 2)}
