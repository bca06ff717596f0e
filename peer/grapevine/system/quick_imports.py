"""Shortens the imports at the start of a process."""

import gc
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
