"""Shares vectors and training states between processes, through a memory-mapped file or memory that was mapped before a fork."""

import contextlib
import errno
import mmap
import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

lazy import torch  # loading torch takes seconds, and not every user of this module needs vectors
lazy from torch import Tensor

MEMORY_FOLDER: Final = "/dev/shm"
#: A vector leaves at least this many bytes of that folder free, because the workers of a DataLoader need it. Docker gives it only 64 MB.
SPARE_BYTES: Final = 1 << 30


def make_file(num_bytes: int = 0, *, is_filled: bool = True) -> Path:
    """Create a temporary file of `num_bytes` zeros. Unless `is_filled`, it is empty, but its folder has room for them.

    Fall back to /dev/shm if the temporary folder is full or missing. Raises OSError if that fails too.
    """
    try:
        return _make_file(None, num_bytes, is_filled=is_filled)
    except OSError as error:
        with contextlib.suppress(OSError):
            return _make_file(MEMORY_FOLDER, num_bytes, is_filled=is_filled)
        why = f"{error.strerror}: the folder for temporary files needs {num_bytes / 1e6:,.0f} MB; set TMPDIR to another folder"
        raise OSError(error.errno, why) from None


def make_vector_file(num_elements: int) -> Path:
    """Create a temporary file for a float32 vector that changes in each step. Raises OSError.

    It is in main memory if /dev/shm has ample room. A file on a disk is written back regularly, and each page then faults again.
    """
    num_bytes = 4 * num_elements
    with contextlib.suppress(OSError):
        if shutil.disk_usage(MEMORY_FOLDER).free - num_bytes >= max(SPARE_BYTES, num_bytes):
            return _make_file(MEMORY_FOLDER, num_bytes)
    return make_file(num_bytes)


def _make_file(folder: str | None, num_bytes: int, *, is_filled: bool = True) -> Path:
    if num_bytes > shutil.disk_usage(folder or tempfile.gettempdir()).free:  # the size can come from a remote peer
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    descriptor, name = tempfile.mkstemp(prefix="grapevine-", dir=folder)
    try:
        with os.fdopen(descriptor, "wb") as file:
            for start in range(0, is_filled * num_bytes, 1 << 20):  # a sparse file could run out of disk space later
                file.write(bytes(min(1 << 20, num_bytes - start)))
    except OSError:
        remove_file(Path(name))
        raise
    return Path(name)


def map_vector(path: Path | None, num_elements: int, dtype: torch.dtype | None = None) -> Tensor:
    """Return a vector in memory that other processes can share.

    Args:
        path: The file to map. With None, the memory is anonymous, and is shared with processes that are forked later.
        num_elements: The length of the vector.
        dtype: Its type; float32 by default.
    """
    dtype = dtype or torch.float32
    num_bytes = num_elements * dtype.itemsize
    if path is None:
        return torch.frombuffer(mmap.mmap(-1, num_bytes), dtype=dtype)
    with path.open("r+b") as file:
        return torch.frombuffer(mmap.mmap(file.fileno(), num_bytes), dtype=dtype)


def take_vector(path: Path, num_elements: int, dtype: torch.dtype | None = None) -> Tensor:
    """Map a file that the other process created as a vector, and delete the file."""
    vector = map_vector(path, num_elements, dtype)
    remove_file(path)
    return vector


def take_bytes(path: str) -> Tensor:
    """Map an entire file that the other process created as a uint8 vector, and delete the file."""
    return take_vector(Path(path), os.path.getsize(path), torch.uint8)


def remove_file(path: Path) -> None:
    """Delete a file. Some systems refuse this while a process uses it; they clear the folder for temporary files later."""
    with contextlib.suppress(OSError):
        path.unlink()
