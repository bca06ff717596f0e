"""Measures how long this process has waited for a CPU core in the kernel's run queue."""

from __future__ import annotations

import os
from contextlib import suppress


def waited_seconds() -> float:
    """Return the total run-queue wait of all live threads. Only Linux reports it; elsewhere it is 0."""
    nanoseconds = 0
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with suppress(OSError, IndexError), open(f"/proc/self/task/{thread}/schedstat", "rb", buffering=0) as file:
                nanoseconds += int(file.read(100).split()[1])
    return nanoseconds / 1e9
