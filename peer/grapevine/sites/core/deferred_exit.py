"""Sets the exit code of the user's program without interrupting it."""

import atexit
import ctypes
import os
import sys

from grapevine.system.own_process import exit_at_once


def set_exit_code(code: int) -> None:
    """Let this process run to its end, and then exit with `code`. An uncaught exception keeps its own exit code."""
    atexit.register(_replace_code, int(code), os.getpid())


def _replace_code(code: int, pid: int) -> None:
    if os.getpid() != pid or hasattr(sys, "last_value"):
        return
    if os.name == "nt":
        exit_at_once(code)
    # Python ignores SystemExit in an exit handler. `os._exit` would skip the other handlers and lose the buffers of open files, which may
    # contain the model. So the C library calls `_exit(code)` after the interpreter has shut down.
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)
    libc["__cxa_atexit"](libc["fflush"], None, None)  # handlers run in reverse order
