"""Shortens the imports at the start of a process."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def quick_imports() -> Iterator[None]:
    """Pause the garbage collector inside a `with` block, and then hide all objects from it.

    Modules live as long as the process, but the collector would search their objects hundreds of times while they load."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
