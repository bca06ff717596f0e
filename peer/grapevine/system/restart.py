"""Executes the command again at its start, for two changes that a running Python process can't make.

- All processes of a task need the same string hashes, so that `set(words)` has the same order in each of them.
- Every user of a host can read command lines, so the secret of an invitation moves to the environment. It is visible only while Python
  starts.
"""

import os
import re
import sys
from contextlib import suppress
from itertools import pairwise

#: The commands that run the code of a task. Their child processes inherit the seed.
TASK_COMMANDS = ("up", "peer", "join", "simulate", "compare", "export")
#: The commands that take an invitation.
INVITED_COMMANDS = ("join", "export", "status", "top", "evict", "invite")
#: Replaces the secret on the command line.
HIDDEN = "***"

_VARIABLE = "_GRAPEVINE_INVITATION"
_ADDRESS = re.compile(r"([^/=]+:\d+)(/.+)?", re.DOTALL)
#: The invitation that the user has typed, by the argument that has replaced it.
_typed: dict[str, str] = {}


def restart() -> None:
    """Execute this command again if that is needed. Call this before any slow import.

    Return at once if another program calls the command line in its own process.
    """
    words, environment = sys.argv[1:], {}
    if os.name != "posix" or not _is_command():
        return
    if typed := os.environ.pop(_VARIABLE, ""):  # child processes must not inherit it
        _typed[_without_secret(typed)] = typed
        return
    if words[0] in TASK_COMMANDS and not (os.environ.get("PYTHONHASHSEED") or sys.flags.ignore_environment):
        environment["PYTHONHASHSEED"] = "0"
    if words[0] in INVITED_COMMANDS and (typed := invitation_in(words)):
        environment[_VARIABLE] = typed
        words = [_without_secret(word) if word == typed else word for word in words]
    if not environment:
        return
    environment = {**os.environ, **environment}
    with suppress(OSError), open("/proc/self/comm", "rb") as name:
        if name.read() == b"grapevine\n":  # keep the name that `top` and `pgrep` show
            os.execve(sys.argv[0], [sys.argv[0], *words], environment)
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1 : -len(words)], *words], environment)


def as_typed(argument: str) -> str:
    """Return an argument of the command with the secret that `restart` has removed from it."""
    return _typed.get(argument, argument)


def invitation_in(words: list[str]) -> str:
    """Return the address of a command if it is an invitation, and otherwise "".

    The value of a task's option can look like one, as in `--store minio:9000/bucket`. So a word after an option is the last choice.
    """
    found = [
        (before.startswith("-") and "=" not in before, number)
        for number, (before, word) in enumerate(pairwise(words), 1)
        if _ADDRESS.fullmatch(word)
    ]
    if not found or (words[0] == "export" and ":" not in words[1] and not words[1].startswith("-")):
        return ""
    word = words[min(found)[1]]
    return word if "/" in word and not os.path.exists(word) else ""


def _without_secret(invitation: str) -> str:
    return f"{invitation.partition('/')[0]}/{HIDDEN}"


def _is_command() -> bool:
    words = sys.argv[1:]
    if not words or sys.orig_argv[1:][-len(words) :] != words:
        return False
    return os.path.basename(sys.orig_argv[-len(words) - 1]).removeprefix("-m") == "grapevine"
