"""The clock for the dozens of timings in each step. It avoids the patch of `time.monotonic`, which inspects each caller."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

#: Call it as `local_time.monotonic()`, because it is rebound. Outside `ignoring_patches`, it follows a virtual clock.
monotonic: Callable[[], float] = lambda: time.monotonic()  # noqa: E731


@contextmanager
def ignoring_patches() -> Iterator[None]:
    """Keep using the current `time.monotonic` inside a `with` block."""
    global monotonic
    before, monotonic = monotonic, time.monotonic
    try:
        yield
    finally:
        monotonic = before
