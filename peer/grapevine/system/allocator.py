"""Controls when the C allocator returns unused memory to the operating system."""

import ctypes
import sys
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def keep_free_memory() -> None:
    """Let glibc keep up to 1 GB of freed tensors. Otherwise each pass has page faults for all its activations and gradients."""
    if sys.platform == "linux" and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(_M_TRIM_THRESHOLD, 1 << 30)
        mallopt(_M_MMAP_THRESHOLD, 1 << 25)


def release_free_memory() -> None:
    """Release the pages of freed tensors, which glibc would keep. Do nothing with other allocators."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))
