"""Measures how much later a script starts to train than it would without Grapevine."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from grapevine.scripts.system.run_queue import RunQueue


class StartCost:
    """Adds up Grapevine's own startup, and the time in which the script's startup waited for a CPU core.

    Attributes:
        seconds: The total so far.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._run_queue: RunQueue | None = None

    def begin_script(self, seconds: float) -> None:
        """Record that the script's own code starts, this many seconds later than without Grapevine."""
        self.seconds = max(seconds, 0.0)
        self._run_queue = RunQueue()

    @contextmanager
    def counted(self, *, is_last: bool = False) -> Iterator[None]:
        """Count a `with` block as Grapevine's startup. Blocks can be nested. After the last one, the engine measures contention."""
        before, began = self.seconds + self._waited(), time.monotonic()
        try:
            yield
        finally:
            self._waited()
            self.seconds = before + time.monotonic() - began
            if is_last:
                self._run_queue = None

    def _waited(self) -> float:
        return self._run_queue.take() if self._run_queue else 0.0
