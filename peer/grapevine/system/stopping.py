"""Lets a process end although some of its threads hang, in the user's code or on a disk."""

import _thread
import asyncio
import ctypes
import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from types import FrameType
from typing import Any, Final
from weakref import WeakSet

from grapevine.system.logs import event

log = logging.getLogger("grapevine.peer")


#: Seconds from a request to stop a task's peer until it gives up its checkpoint, gives up the last scrape of Prometheus, and exits.
#: Compose and Kubernetes kill it after 30 s.
CHECKPOINT_SECONDS, SCRAPE_SECONDS, EXIT_SECONDS = 24.0, 25.0, 29.0
#: Deadlines that include a write grow by one second for this many bytes.
SLOW_DISK_BYTES: Final = 10e6

_abandoned: WeakSet[threading.Thread] = WeakSet()


class _DaemonThreads(Executor):
    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        result: Future[T] = Future()
        result.set_running_or_notify_cancel()

        def run() -> None:
            try:
                result.set_result(fn(*args, **kwargs))
            except BaseException as error:
                result.set_exception(error)

        threading.Thread(target=run, name="detached", daemon=True).start()
        return result


def detached[T](function: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
    """Call a function on a thread. Unlike with `asyncio.to_thread`, neither the event loop nor the interpreter waits for it at exit."""
    return asyncio.get_running_loop().run_in_executor(_DaemonThreads(), function, *arguments)


def abandon(thread: threading.Thread) -> None:
    """Give up a running thread. If its current call of C code ever returns, it raises SystemExit and so runs no further."""
    assert thread.ident is not None
    _abandoned.add(thread)
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(SystemExit))


def has_abandoned_threads() -> bool:
    """Return whether the process must end with `os._exit`. A thread that returns from torch during the shutdown would abort it."""
    return any(thread.is_alive() for thread in _abandoned)


def exit_after_sigterm(seconds: float) -> None:
    """Extend the current handler of SIGTERM: end the process this many seconds after the signal, even if its event loop is blocked."""
    handler = signal.getsignal(signal.SIGTERM)

    def end() -> None:
        time.sleep(seconds)
        message = "this peer did not stop within %.0f s after SIGTERM, so it exits; a restart uses its last complete checkpoint"
        log.error(message, seconds, extra=event("stop-timed-out", seconds=seconds))
        os._exit(128 + signal.SIGTERM)

    def handle(sign: int, frame: FrameType | None) -> None:
        _thread.start_new_thread(end, ())  # `threading` takes locks, which a signal handler must not
        if callable(handler):
            handler(sign, frame)

    signal.signal(signal.SIGTERM, handle)
