"""Keeps the secret of an invitation, HOST:PORT/SECRET, out of a user's program.

The secret moves to the environment, which other users can't read. Everything else has only HOST:PORT/***, so it is safe to print or
pickle. Child processes, such as the daemon and the ranks that Lightning starts, find the secret with that text.
"""

import ctypes
import os
import re
import sys
import zlib
from contextlib import suppress
from typing import Final

from grapevine.system.restart import HIDDEN

_SECRET: Final = re.compile(r"[^\s'\"`<>,]{16,}")
#: The places of `arg_start` and `arg_end` in /proc/self/stat, after the name of the process.
_ARGUMENTS: Final = slice(45, 47)


def hide(address: str) -> str:
    """Return an address without its secret, if it has one. The secret also leaves `sys.argv` and, on Linux, the process list."""
    place, _, secret = str(address).partition("/")
    if secret in ("", HIDDEN):
        return address
    os.environ[_variable(place)] = secret
    if found := _SECRET.match(secret):
        for words in (sys.argv, sys.orig_argv):
            words[:] = [str(word).replace(found[0], HIDDEN) for word in words]
        _overwrite_command_line(os.fsencode(found[0]))
    return f"{place}/{HIDDEN}"


def reveal(address: str) -> str:
    """Return the argument of `hide`, given its result in this process or in a parent."""
    place, _, secret = address.partition("/")
    return f"{place}/{os.environ.get(_variable(place), secret)}" if secret == HIDDEN else address


def _variable(place: str) -> str:
    return f"_GRAPEVINE_SECRET_{zlib.crc32(os.fsencode(place)):08X}"


def _overwrite_command_line(secret: bytes) -> None:
    """Python has copied its arguments, so only programs such as `ps` still read this memory."""
    with suppress(OSError, ValueError), open("/proc/self/stat", "rb") as stat:
        start, end = map(int, stat.read().rpartition(b")")[2].split()[_ARGUMENTS])
        if 0 < start < end:
            hidden = ctypes.string_at(start, end - start).replace(secret, b"*" * len(secret))
            ctypes.memmove(start, hidden, end - start)
