"""The shared memory and the pipes through which the scripts of one daemon exchange directly (protocols/shared_calls/direct.py).

The memory has no flags or locks. A process reads it only after a pipe operation that follows one of the writer, so the kernel orders the
accesses on any CPU. Each pipe operation is atomic and never blocks. Nothing has a name, so a killed process leaves nothing behind.
"""

from __future__ import annotations

import mmap
import os
import select
import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from struct import Struct
from typing import Final

#: The size limits of a serialized report and of a vector. A larger gradient has several buckets, which the daemon all-reduces during the
#: backward pass.
REPORT_BYTES: Final = 1 << 18
VECTOR_BYTES: Final = 1 << 22
_PIPE_BYTES: Final = 1 << 16
_LENGTH: Final = Struct("I")
# Bound at import, because Grapevine later patches `os.open` to intercept the script's file access.
_open: Final = os.open


class SharedBoard:
    """Implements `Board` on Linux. Each rank also has two vectors, which consecutive exchanges use in turn. Raises OSError.

    Args:
        address: The `address` of the daemon's instance.

    Attributes:
        address: Identifies the memory, the pipe of permits, and the inboxes.
        memory: The vectors and the reports of each rank.
    """

    def __init__(self, address: Sequence[str]) -> None:
        with ExitStack() as stack:
            files = [_reopen(each, stack) for each in address]
            self.memory = mmap.mmap(files[0], 0)
            weakref.finalize(self, stack.pop_all().close).atexit = False  # a script may train in an exit handler
        self.address = tuple(map(_address_of, files))
        _, self._permits, *self._inboxes = files
        self._stride = len(self.memory) // (len(self._inboxes) - 1)

    @staticmethod
    def create(num_ranks: int, num_reports: int) -> SharedBoard | None:
        """Return a new board, or None if this system can't provide one. Only the pages that are written take memory."""
        files: list[int] = []
        try:
            files.append(os.memfd_create("grapevine"))
            os.ftruncate(files[0], num_ranks * (2 * VECTOR_BYTES + num_reports * REPORT_BYTES))
            for _ in range(num_ranks + 2):
                files += os.pipe()
            return SharedBoard([*map(_address_of, files[::2])])
        except (OSError, AttributeError):
            return None
        finally:
            for file in files:
                os.close(file)

    def vector_offset(self, rank: int, index: int) -> int:
        return rank * self._stride + index % 2 * VECTOR_BYTES

    def write(self, rank: int, index: int, data: bytes) -> bool:
        data = _LENGTH.pack(len(data)) + data
        start = rank * self._stride + 2 * VECTOR_BYTES + index * REPORT_BYTES
        if fits := len(data) <= REPORT_BYTES:
            self.memory[start : start + len(data)] = data
        return fits

    def read(self, index: int) -> list[bytes]:
        memory, header = self.memory, _LENGTH.size
        starts = range(2 * VECTOR_BYTES + index * REPORT_BYTES + header, len(memory), self._stride)
        return [memory[start : start + _LENGTH.unpack_from(memory, start - header)[0]] for start in starts]

    def add_permits(self, permits: bytes) -> None:
        os.write(self._permits, permits)

    def take_permits(self, count: int) -> bytes:
        return _read(self._permits, count)

    def send(self, rank: int, data: bytes) -> None:
        try:
            os.write(self._inboxes[rank], data)
        except BlockingIOError:  # only the inbox of a script that could not open the board fills up
            return

    def receive(self, rank: int) -> bytes:
        return _read(self._inboxes[rank], _PIPE_BYTES)

    def wait(self, rank: int, seconds: float) -> bool:
        poller = select.poll()
        poller.register(self._inboxes[rank], select.POLLIN)
        return bool(poller.poll(1000 * seconds))


def _read(pipe: int, count: int) -> bytes:
    try:
        return os.read(pipe, count)
    except BlockingIOError:
        return b""


def _identity_of(file: int) -> str:
    status = os.fstat(file)
    return f"{status.st_dev}:{status.st_ino}"


def _address_of(file: int) -> str:
    return f"/proc/{os.getpid()}/fd/{file} {_identity_of(file)}"


def _reopen(address: str, stack: ExitStack) -> int:
    """Open a process's file for reading and writing, unless that process has closed it and reused its descriptor."""
    path, identity = address.split()
    reference = _open(path, os.O_PATH)
    try:
        if _identity_of(reference) != identity:
            raise FileNotFoundError(path)
        file = _open(f"/proc/self/fd/{reference}", os.O_RDWR | os.O_NONBLOCK)
    finally:
        os.close(reference)
    stack.callback(os.close, file)
    return file
