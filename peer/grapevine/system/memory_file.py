"""Creates files in main memory. They need no room in /dev/shm, and vanish with the last process that uses them."""

import ctypes
import os
import sys
from typing import Final

CAN_SHARE: Final = sys.platform == "linux" and hasattr(ctypes.CDLL(None), "memfd_create")
_MFD_CLOEXEC: Final = 1


def create_memory_file() -> int:
    """Return the descriptor of an empty file in memory. Raises OSError. The builds of conda lack `os.memfd_create`."""
    file: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"grapevine", _MFD_CLOEXEC)
    if file < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return file
