"""Run `grapevine WORDS` in a new process that is forked from a process which has already imported torch. This saves three seconds of
imports for each command in the tests.

The command has the same child processes as usual. The only difference is that the command and its fork server do not start a new Python
interpreter. tests/docs/test_readme.py tests the normal start.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import util
from typing import Any, TextIO

from grapevine.launch.forking.forkserver import context
from grapevine.system import own_process


class ForkedCommand:
    """A running `grapevine` command. It has the same methods as subprocess.Popen, as far as the tests need them. The command and its child
    processes form a new session, so that a test can find and kill them all."""

    def __init__(self, words: Sequence[str], **environment: str) -> None:
        out, their_out = socket.socketpair()
        err, their_err = socket.socketpair()
        self._process = context().Process(target=_enter, args=(list(words), environment, their_out, their_err))
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid
        self.stdout, self.stderr = _text(out), _text(err)
        their_out.close()
        their_err.close()

    def __enter__(self) -> ForkedCommand:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        if error is not None:  # the test has not stopped the command
            self._process.kill()
        self._process.join()
        self.stdout.close()
        self.stderr.close()

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def send_signal(self, sign: signal.Signals) -> None:
        os.kill(self.pid, sign)

    def wait(self, timeout: float) -> None:
        self._process.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired("grapevine", timeout)

    def communicate(self, timeout: float) -> tuple[str, str]:
        with ThreadPoolExecutor(2) as readers:
            outputs = readers.map(lambda end: end.read(), (self.stdout, self.stderr))
            try:
                self.wait(timeout)
            except subprocess.TimeoutExpired:
                os.killpg(self.pid, signal.SIGKILL)  # otherwise, the two threads would read the output forever
                raise
            out, err = outputs
        return out, err


def fork_instead_of_popen(command: Sequence[str], **_: object) -> ForkedCommand:
    """Tests use this function in place of subprocess.Popen, if the program starts `grapevine WORDS`. It starts this command much faster."""
    start = own_process.command("grapevine")
    assert command[: len(start)] == start
    return ForkedCommand(command[len(start) :])


def _text(end: socket.socket) -> TextIO:
    with end:
        return end.makefile("r")


def _enter(words: list[str], environment: dict[str, str], out: socket.socket, err: socket.socket) -> None:
    os.setsid()
    os.environ.update(environment)
    for end, number in ((out, 1), (err, 2)):
        os.dup2(end.fileno(), number)
        end.close()
    # This process has inherited from the fork server that both signals are ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    util.spawnv_passfds = _fork_and_execute
    sys.argv = ["grapevine", *words]
    from grapevine.cli import main

    main()


def _fork_and_execute(path: bytes, args: Sequence[Any], passfds: Sequence[int]) -> int:
    """Tests use this function in place of multiprocessing.util.spawnv_passfds. With that function, multiprocessing starts its fork server
    as a new interpreter, `python -c COMMAND`. This function executes COMMAND in a fork of this process, which is faster."""
    pid = os.fork()
    if pid:
        return pid
    open_fds = sorted({0, 1, 2, *passfds})
    for low, high in zip(open_fds, [*open_fds[1:], os.sysconf("SC_OPEN_MAX")], strict=True):
        os.closerange(low + 1, high)
    try:
        command, *arguments = args[args.index("-c") + 1 :]  # Python appends the arguments of the parent
        sys.argv = ["-c", *arguments]
        exec(command, {})
    finally:
        os._exit(0)  # do not return into the code of the parent process
