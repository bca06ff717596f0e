"""Run the launcher of `grapevine.fit` in a new process. Pass its output to the caller's streams, and the caller's interrupts to it."""

import codecs
import os
import selectors
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.system.caller_code import FOLDER_VARIABLE

#: `grapevine.__main__` prepares the process as for any command.
PROGRAM: Final = "import grapevine.__main__; from grapevine.cli.fit_process import main; main()"
#: After the launcher has ended, its helper processes get this many seconds to exit.
EXIT_SECONDS: Final = 5.0
POLL_SECONDS: Final = 0.2


def run_launcher(folder: Path) -> tuple[int, bool]:
    """Run the request in this folder. Return the exit code of the launcher, and whether the user has interrupted it."""
    is_terminal = sys.stdout is sys.__stdout__ and sys.stderr is sys.__stderr__ and os.isatty(1)
    output = None if is_terminal else subprocess.PIPE
    for stream in filter(None, (sys.stdout, sys.stderr)):
        stream.flush()
    # In its own session, the launcher gets each interrupt only once. It stops when its standard input is closed.
    with subprocess.Popen(
        [sys.executable, "-P", "-c", PROGRAM],
        stdin=subprocess.PIPE,
        stdout=output,
        stderr=output,
        env=_environment(folder, is_terminal=is_terminal),
        start_new_session=True,
    ) as process:
        try:
            was_interrupted = _wait(process)
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
    return process.wait(), was_interrupted


def _environment(folder: Path, *, is_terminal: bool) -> dict[str, str]:
    environment = {**os.environ, FOLDER_VARIABLE: str(folder), "PYTHONUNBUFFERED": "1"}
    environment["PYTHONHASHSEED"] = environment.get("PYTHONHASHSEED") or "0"
    # The loader of tasks searches the current folder itself, and keeps its files from replacing modules of Python.
    folders = (os.path.abspath(each) for each in sys.path)
    environment["PYTHONPATH"] = os.pathsep.join(each for each in folders if each != os.getcwd())
    if not is_terminal:  # Jupyter sets FORCE_COLOR, but can't show a live table
        environment["PYTHONIOENCODING"] = "utf-8"
        for name in ("FORCE_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE"):
            environment.pop(name, None)
    return environment


def _wait(process: subprocess.Popen[bytes]) -> bool:
    """Print the output of the launcher until it has ended. Return whether the user has interrupted it."""
    num_interrupts = 0
    with selectors.DefaultSelector() as pipes:
        for pipe, name in ((process.stdout, "stdout"), (process.stderr, "stderr")):
            if pipe is not None:
                pipes.register(pipe, selectors.EVENT_READ, (name, codecs.getincrementaldecoder("utf-8")("replace")))
        while process.returncode is None:
            try:
                while process.poll() is None:
                    _print_available(pipes)
            except KeyboardInterrupt:
                if (num_interrupts := num_interrupts + 1) > 2:  # the launcher ends at once after the second
                    raise
                process.send_signal(signal.SIGINT)
        deadline = time.monotonic() + EXIT_SECONDS
        while pipes.get_map() and time.monotonic() < deadline:
            _print_available(pipes)
    return num_interrupts > 0


def _print_available(pipes: selectors.BaseSelector) -> None:
    for key, _ in pipes.select(POLL_SECONDS):
        name, decoder = key.data
        if not (data := os.read(key.fd, 1 << 16)):
            pipes.unregister(key.fileobj)
        elif (stream := getattr(sys, name)) is not None:
            encoding = getattr(stream, "encoding", None) or "utf-8"
            with suppress(OSError):  # the run continues without its output
                stream.write(decoder.decode(data).encode(encoding, "replace").decode(encoding))
                stream.flush()
