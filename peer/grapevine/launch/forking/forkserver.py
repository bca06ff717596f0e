"""Start the fork server: the process from which all peers of a local cluster are forked, so that torch and grpc are imported only once.

This module imports only small modules, so that a command can start the fork server before its own imports. Only Linux has a fork server.
Elsewhere, each peer is a new process."""

import multiprocessing
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing import forkserver, util
from typing import TYPE_CHECKING, Any, Final, cast

from grapevine.options.config import Config
from grapevine.options.task_names import is_own_task
from grapevine.system.event_loop import Interrupted

if TYPE_CHECKING:
    from multiprocessing.context import ForkServerContext

#: How the process of a peer is started.
METHOD: Final[str] = "forkserver" if sys.platform == "linux" and hasattr(os, "fork") else "spawn"
#: Environment variables for the memory allocator of glibc. With them it reuses the memory of gRPC's buffers and does not return it to the
#: system. So peers exchange 25 to 35 % more data per second, as measured.
ALLOCATOR = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_TRIM_THRESHOLD_": "1073741824",
    "MALLOC_MMAP_THRESHOLD_": "33554432",
    "MALLOC_TOP_PAD_": "16777216",
}
PRELOAD = [
    "grapevine.cli.app",
    "grapevine.launch.forking.abandoned_starts",
    "grapevine.tasks.launch.child",
    "grapevine.monitoring.web.server",
    "grapevine.training.tasks.digits",
]
#: torch imports its compiler when it creates an optimizer. The import takes a second in each peer, unless the fork server has done it.
OPTIMIZER_MODULE = "grapevine.launch.forking.load_compiler"
#: The path of a socket can have 107 bytes. multiprocessing adds up to 35 to that of the folder for temporary files.
MAX_FOLDER: Final = 72
#: The fork server imports this module first.
PAUSE_MODULE = "grapevine.launch.forking.pause_gc"
#: This module changes how a process exits, so no other one may import it.
EXIT_MODULE = "grapevine.launch.forking.quick_exit"
#: The fork server must import this module last, because it affects all objects that exist at this time.
FREEZE_MODULE = "grapevine.launch.forking.freeze_gc"


def context(config: Config | None = None) -> ForkServerContext:
    """Start the fork server, and return the multiprocessing context for the processes of the peers.

    Args:
        config: Determines which modules the fork server imports, unless it runs already.
    """
    made = cast("ForkServerContext", multiprocessing.get_context(METHOD))
    for name, value in ALLOCATOR.items():
        os.environ.setdefault(name, value)
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    makes_optimizers = config is not None and (config.optimizer != "sgd" or is_own_task(config.task))
    made.set_forkserver_preload(
        [PAUSE_MODULE, *PRELOAD, *([OPTIMIZER_MODULE] if makes_optimizers else []), EXIT_MODULE, FREEZE_MODULE]
    )
    if METHOD == "forkserver":
        # Otherwise the fork server would search the current folder for the modules of Python, and could find a file of the user.
        before = os.environ.get("PYTHONSAFEPATH")
        os.environ["PYTHONSAFEPATH"] = "1"
        try:
            _choose_folder()
            forkserver.ensure_running()
        finally:
            del os.environ["PYTHONSAFEPATH"]
            if before is not None:
                os.environ["PYTHONSAFEPATH"] = before
    return made


def _choose_folder() -> None:
    """Let multiprocessing create its sockets in /tmp if the path of the folder for temporary files is too long for them."""
    if len(os.fsencode(tempfile.gettempdir())) > MAX_FOLDER:
        before, tempfile.tempdir = tempfile.tempdir, "/tmp"
        try:
            util.get_temp_dir()  # it keeps this folder from now on
        finally:
            tempfile.tempdir = before


@contextmanager
def started_early(config: Config) -> Iterator[None]:
    """Start the fork server early, and kill it if the user interrupts the `with` block.

    Otherwise it would keep standard output open until its imports finish.
    """
    try:
        start_early(config)
        yield
    except Interrupted, KeyboardInterrupt:
        server: Any = forkserver._forkserver
        if server._forkserver_pid is not None:
            os.kill(server._forkserver_pid, signal.SIGKILL)
            server._stop()
        raise


def start_early(config: Config | None = None) -> None:
    """Start the fork server now, so that it imports torch while the command itself still imports its modules."""
    if METHOD != "forkserver":
        return
    # The server inherits the ignored signals, so ctrl-C and a closed terminal do not end it.
    before = {sign: signal.signal(sign, signal.SIG_IGN) for sign in (signal.SIGINT, signal.SIGHUP)}
    try:
        context(config)
    finally:
        for sign, handler in before.items():
            signal.signal(sign, handler)
