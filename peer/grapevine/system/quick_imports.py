"""Shortens the imports at the start of a process."""

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def quick_imports() -> Iterator[None]:
    """Speed up imports by disabling garbage collection inside a `with` block, and freezing all objects afterwards.

    Modules live as long as the process, but the collector would search their objects hundreds of times while they load."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@atexit.register
def _unfreeze_for_triton() -> None:
    """Let the interpreter free the frozen objects. Otherwise Triton, which torch's GPU builds import, prints a list of leaks."""
    if "triton" in sys.modules:
        gc.unfreeze()
