"""Lets the first daemon of a site be a fork, because a new interpreter would import torch for five seconds.

The fork is made before the site does anything, so it has none of its state. It is the site's child, as a real daemon is.
tests/system/test_layout.py and the examples of the README start real ones.
"""

import multiprocessing
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from types import SimpleNamespace
from typing import Any

from grapevine.sites.core import daemon_process
from tests.scripts.machines import run_as_program


class ForkedDaemon:
    """Has the parts of `subprocess.Popen` that a site uses."""

    def __init__(self) -> None:
        (commands, self._commands), (answers, output) = multiprocessing.Pipe(duplex=False), os.pipe()
        self._process = multiprocessing.get_context("fork").Process(target=self._run, args=(commands, answers, output))
        self._process.start()
        self.pid = self._process.pid
        commands.close()
        os.close(output)
        self.stdout = open(answers)  # noqa: SIM115
        self.terminate, self.kill = self._process.terminate, self._process.kill

    def start(self, words: Sequence[str], *, env: Mapping[str, str], **_: Any) -> ForkedDaemon:
        vars(daemon_process)["subprocess"] = subprocess
        self._commands.send((os.getcwd(), words[words.index("-c") + 1 :], env))
        return self

    def wait(self, timeout: float | None = None) -> None:
        self._process.join(timeout)
        if self._process.is_alive():
            raise subprocess.TimeoutExpired("the daemon", timeout or 0)

    def _run(self, commands: Connection, answers: int, output: int) -> None:
        self._commands.close()
        os.close(answers)
        os.setsid()
        os.dup2(output, 1)
        os.close(output)
        with suppress(EOFError):  # the site has ended without a daemon
            folder, (program, *arguments), variables = commands.recv()
            os.chdir(folder)
            sys.modules.pop("grapevine.sites.daemon.site_daemon", None)  # runpy warns if a test has imported it
            run_as_program(lambda: exec(program, {}), ["-c", *arguments], variables)


def fork_first_daemon() -> int | None:
    """Return its pid."""
    daemon = ForkedDaemon()
    vars(daemon_process)["subprocess"] = SimpleNamespace(**vars(subprocess) | {"Popen": daemon.start})
    return daemon.pid
