"""Waits for the end of a process that need not be a child."""

import ctypes


def open_process(pid: int) -> int:
    """Return a descriptor that becomes readable when the process ends. The builds of conda lack `os.pidfd_open`."""
    descriptor: int = ctypes.CDLL(None).pidfd_open(pid, 0)
    assert descriptor >= 0, pid
    return descriptor
