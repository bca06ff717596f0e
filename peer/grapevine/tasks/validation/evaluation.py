"""Runs the evaluations of a peer beside its training. validator.py uses it, and balancing/evaluation_pace.py limits their time.

An evaluation runs on its own thread, so the event loop is not blocked. It takes turns with the training at the peer's one module
(training/evaluate.py).
"""

import asyncio
import threading
from collections.abc import Callable
from typing import Any, Final

from grapevine.system.event_loop import IsCancelled
from grapevine.system.stopping import abandon, detached

#: How long a peer waits at the end of the training until an evaluation has finished its batch.
STOP_SECONDS: Final = 2.0


class EvaluationThread:
    """Runs one function at a time, each on a new thread. The process can exit even if the task's code hangs in it."""

    def __init__(self) -> None:
        self._running: asyncio.Future[Any] | None = None
        self._thread: threading.Thread | None = None
        self._progress = 0

    def current_work(self) -> int | None:
        """Return a number that changes with each function, or None while none runs."""
        return None if self._thread is None else self._progress

    async def run[T](self, function: Callable[[IsCancelled], T]) -> T:
        """Return `function(cancelled)`, which begins when the last one has ended. `cancelled()` is True once this call is cancelled."""
        has_ended = threading.Event()

        def call() -> T:
            self._thread, self._progress = threading.current_thread(), self._progress + 1
            try:
                return function(has_ended.is_set)
            finally:
                self._thread = None

        while self._running is not None and not self._running.done():
            await asyncio.wait([self._running])
        self._running = running = detached(call)
        running.add_done_callback(lambda _: running.cancelled() or running.exception())  # unread after a cancellation
        try:
            return await asyncio.shield(running)
        finally:
            has_ended.set()

    async def stop(self) -> None:
        """Wait up to STOP_SECONDS for a cancelled function, and then abandon it."""
        if (running := self._running) is not None:
            await asyncio.wait([running], timeout=STOP_SECONDS)
            if not running.done() and self._running is running and (thread := self._thread) is not None:
                self._running = None
                abandon(thread)
