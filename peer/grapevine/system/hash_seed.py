"""Gives all processes of a task the same string hashes, so that `set(words)` has the same order in each of them."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

#: The commands that run the code of a task. Their child processes inherit the seed.
TASK_COMMANDS = ("up", "peer", "join", "simulate", "compare", "export")


def restart_with_hash_seed() -> None:
    """Execute this command again with PYTHONHASHSEED=0, which Python reads only at its start. Call this before any slow import.

    Return if the user has set the variable, or if another program calls the command line in its own process.
    """
    if os.environ.get("PYTHONHASHSEED") or sys.flags.ignore_environment or os.name != "posix" or not _is_task_command():
        return
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    with suppress(OSError), open("/proc/self/comm", "rb") as name:
        if name.read() == b"grapevine\n":  # keep the name that `top` and `pgrep` show
            os.execve(sys.argv[0], sys.argv, environment)
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def _is_task_command() -> bool:
    words = sys.argv[1:]
    if not words or words[0] not in TASK_COMMANDS or sys.orig_argv[1:][-len(words) :] != words:
        return False
    return os.path.basename(sys.orig_argv[-len(words) - 1]).removeprefix("-m") == "grapevine"
