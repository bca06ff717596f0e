"""Start and end a process of Grapevine, and use its standard streams. `__main__` imports this module first, so it imports no library."""

import io
import os
import re
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

#: Callbacks that receive the message of each `print_warning`.
on_warning: list[Callable[[str], object]] = []

#: When Grapevine started in this process, and the environment variable that passes the launcher's start time to a script.
LAUNCHED_AT, LAUNCHED = time.time(), "GRAPEVINE_LAUNCHED"

#: The environment variables that Grapevine has set for its own processes. A script does not get them.
own_variables: set[str] = set()

_CONTROLS = re.compile(r"\x1b\[[0-9;]*m|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def set_own_variable(name: str, value: str) -> None:
    """Set one of `own_variables`, unless the user has set it."""
    if name not in os.environ:
        os.environ[name] = value
        own_variables.add(name)


def command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module in a new process, as `python -m` does.

    The new process does not search the current folder for modules (-P), and searches the folders of Grapevine last. Otherwise it could find
    a file that has the name of one of Python's modules, for instance a `queue.py` of the user."""
    topology = find_spec("grapevine_topology")
    assert topology is not None
    homes = [str(Path(__file__).parents[2]), str(Path(str(topology.origin)).parents[1])]
    run = f"runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    return [sys.executable, "-P", "-c", f"import runpy, sys; sys.path += {homes!r}; {run}", *arguments]


def repair_streams() -> None:
    """Open the standard streams that were closed when this process started, and let them print any character.

    Without this, a file or socket that the process opens later would get the number of a closed stream. Libraries and child processes
    would then read from it or write to it. Call this before any library opens a file."""
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:
            descriptor = os.open(os.devnull, os.O_RDWR)  # gets the lowest free descriptor, which is the closed stream's
            os.set_inheritable(descriptor, True)
            setattr(sys, name, open(descriptor, "r" if name == "stdin" else "w", closefd=False))  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def exit_at_once(code: int) -> None:
    """End this process without the shutdown of the interpreter."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # the stream may be closed, or replaced by the code of the task
            stream.flush()
    os._exit(code)


def without_controls(text: str) -> str:
    """Remove the colour codes and control characters that a terminal would interpret. Tabs and line breaks stay."""
    return _CONTROLS.sub("", text)


def print_warning(message: str) -> None:
    """Print a warning that reaches the terminal even from the additional workers of `--local`."""
    for function in on_warning:
        function(message)
    print_notice(f"warning: {message}")


def print_notice(message: str) -> None:
    """Print a message for the user to standard error, because standard output belongs to the results or to the user's script."""
    with suppress(OSError):  # it may be closed, but the training goes on
        print(f"grapevine: {without_controls(message)}", file=sys.stderr, flush=True)  # noqa: T201
