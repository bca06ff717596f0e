"""Starts the daemon of `grapevine.join` or `grapevine.Gossip` as a child process."""

import json
import os
import selectors
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any, Final

import grapevine.training.torch_internals  # noqa: F401  # the daemon needs these names, and could not report a missing one
from grapevine.options.request import ClusterRequest
from grapevine.sites.channel.messages import PROGRAM
from grapevine.sites.core.daemon_connection import WAIT_SECONDS, ClusterError
from grapevine.system.exit_codes import ConfigError, ExitCode
from grapevine.system.limits import check_sizes
from grapevine.system.own_process import command

#: The time, in seconds, that the daemon has to leave the cluster. After that, it is killed.
LEAVE_SECONDS: Final = 10.0
_PROGRAM: Final = os.urandom(8).hex()


def start_daemon(
    module: str, arguments: Sequence[Any], on_wait: Callable[[], object] = lambda: None
) -> tuple[subprocess.Popen[str], str, ClusterRequest]:
    """Run a module with the arguments of `request_of_join`. Return the daemon, its address and the checked options. Raises ClusterError.

    Args:
        on_wait: Called regularly while the daemon waits for the options of a run.
    """
    try:
        check_sizes({"address": arguments[0], "config": arguments[1], **arguments[2]})
    except ConfigError as error:
        raise ClusterError(str(error), ExitCode.CONFIG) from None
    daemon = subprocess.Popen(
        command(module, json.dumps(arguments, default=str), *sys.argv[:1]),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL if sys.stderr is None else None,  # None: it was closed at the start
        start_new_session=True,  # so that ctrl-C in the terminal interrupts only the loop
        text=True,
        env={**os.environ, "OMP_NUM_THREADS": "1", PROGRAM: f"{_PROGRAM} {os.getpid()}"},
    )
    assert daemon.stdout is not None
    try:
        with daemon.stdout, selectors.DefaultSelector() as selector:
            if os.name == "posix":
                selector.register(daemon.stdout, selectors.EVENT_READ)
                while not selector.select(WAIT_SECONDS):
                    on_wait()
            return daemon, *_read_answer(daemon.stdout.readline())
    except BaseException:
        daemon.terminate()
        wait_for(daemon)
        raise


def wait_for(daemon: subprocess.Popen[str]) -> None:
    """Wait until the process has ended. If this takes too long, kill it."""
    try:
        daemon.wait(LEAVE_SECONDS)
    except subprocess.TimeoutExpired:
        daemon.kill()
        daemon.wait()


def _read_answer(line: str) -> tuple[str, ClusterRequest]:
    """Return the address of the daemon and the checked options from the line that it prints. Raises ClusterError."""
    if not line:
        raise ClusterError("the Grapevine daemon exited during startup")
    answer = json.loads(line)
    if "error" in answer:
        raise ClusterError(answer["error"], ExitCode(answer["code"]))
    return answer["listener"], ClusterRequest(**answer["request"])
