"""Times the whole commands of a user's scripts for goals.py.

Each subfolder with a file `command` has a script, which runs in this subfolder and without a network. The file has the arguments of
Python, after any variables: `DATA=images train.py --batch 64`. A file `ddp-command` has the same for torchrun with two processes, and
should give the same global batch. A file `options` adds a run with these options of `grapevine run`, such as `--split loader`. `#` starts
a comment.
"""

from __future__ import annotations

import shlex
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

from support.runs import MAX_SECONDS, Result, Run, commands, started, summary

#: The name of the file with additional options. It also stands for them in a `Run`.
OPTIONS = "options"


def runs_of(name: str) -> list[Run]:
    """Return the runs of the script in the subfolder with this name."""
    return [
        Run(f"{name}: one thread", name, "alone"),
        Run(f"{name}: `--local 2`", name, machines=2),
        Run(f"{name}: two threads", name, "alone", threads=2),
        Run(f"{name}: DDP", name, "ddp", 2),
        Run(f"{name}: `--local 2` with its options", name, machines=2, options=OPTIONS),
    ]


def command_file(run: Run, folder: Path) -> Path:
    return folder / run.script / ("ddp-command" if run.method == "ddp" else "command")


def exists(run: Run, folder: Path) -> bool:
    """Return whether the script has the files for this run."""
    file = command_file(run, folder)
    return file.exists() and (not run.options or file.with_name(OPTIONS).exists())


def execute(run: Run, folder: Path, host: Sequence[str]) -> Result | None:
    """Run a script once, and return None if it fails. `host` is the command prefix that enters a network namespace."""
    file = command_file(run, folder).absolute()
    words = shlex.split(file.read_text(), comments=True)
    if run.options:
        run = replace(run, options=" ".join(shlex.split(file.with_name(OPTIONS).read_text(), comments=True)))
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
