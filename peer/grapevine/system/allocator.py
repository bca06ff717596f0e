"""Returns unused memory of the C allocator to the operating system."""

from __future__ import annotations

import ctypes
import sys


def release_free_memory() -> None:
    """Release the pages of freed tensors, which glibc would keep. Do nothing with other allocators."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))
