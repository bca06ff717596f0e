"""Takes away what other systems than Linux lack, in each Python process that has this folder in PYTHONPATH.

Python itself needs some of it to start child processes, for instance SIGKILL. That stays."""

import asyncio
import ctypes
import mmap
import os
import signal
import socket
import sys
from typing import Any, NoReturn

for module, names in (
    (os, ("fork", "forkpty", "memfd_create", "posix_fallocate", "sched_getaffinity", "nice", "getloadavg")),
    (os, ("killpg", "setsid", "getpgid", "mkfifo")),
    (mmap, ("MAP_ANONYMOUS", "MADV_HUGEPAGE", "PROT_READ")),
    (socket, ("send_fds", "recv_fds")),
    (signal, ("SIGHUP", "pthread_sigmask")),
):
    for name in names:
        if hasattr(module, name):
            delattr(module, name)
vars(os)["process_cpu_count"] = os.cpu_count  # as Python defines it where it lacks `sched_getaffinity`

without: dict[str, Any] = dict.fromkeys(("fcntl", "resource", "uvloop"))
sys.modules.update(without)  # importing them raises ImportError


def find_function(library: ctypes.CDLL, name: str, find: Any = ctypes.CDLL.__getattr__) -> Any:
    if name == "memfd_create":
        raise AttributeError(name)
    return find(library, name)


ctypes.CDLL.__getattr__ = find_function  # type: ignore[method-assign]


def add_signal_handler(*_: object) -> NoReturn:
    raise NotImplementedError


for loop in (asyncio.SelectorEventLoop, asyncio.AbstractEventLoop):
    loop.add_signal_handler = loop.remove_signal_handler = add_signal_handler  # type: ignore[assignment,method-assign]
