"""Measures how long this process has waited for a CPU core in the kernel's run queue."""

import io
import os
import weakref
from contextlib import suppress


class RunQueue:
    """Reads the run-queue wait of the thread that creates it, with one system call. Only Linux reports it; elsewhere it is 0."""

    def __init__(self) -> None:
        self._descriptor: int | None = None
        self._nanoseconds = 0
        with suppress(OSError), io.FileIO("/proc/thread-self/schedstat") as file:  # `open` may be patched
            self._descriptor = os.dup(file.fileno())
            weakref.finalize(self, _close, self._descriptor, os.fstat(self._descriptor)).atexit = False
        self.take()

    def take(self) -> float:
        """Return the seconds that the thread has waited since the previous call, or since this object was created."""
        before = self._nanoseconds
        if self._descriptor is not None:
            try:
                self._nanoseconds = int(os.pread(self._descriptor, 100, 0).split()[1])
            except OSError, IndexError, ValueError:  # the thread has ended, or the script has closed the descriptor
                self._descriptor = None
        return (self._nanoseconds - before) / 1e9


def _close(descriptor: int, status: os.stat_result) -> None:
    with suppress(OSError):
        if os.path.samestat(os.fstat(descriptor), status):  # a forked process may have reused the number
            os.close(descriptor)


def waited_seconds() -> float:
    """Return the total run-queue wait of all live threads. Only Linux reports it; elsewhere it is 0."""
    nanoseconds = 0
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with suppress(OSError, IndexError), open(f"/proc/self/task/{thread}/schedstat", "rb", buffering=0) as file:
                nanoseconds += int(file.read(100).split()[1])
    return nanoseconds / 1e9
