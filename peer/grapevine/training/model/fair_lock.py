"""The lock with which the threads of a peer take turns at the objects of its task."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from grapevine.system.stopping import abandon

#: How often a waiting thread checks whether it is cancelled.
POLL_SECONDS: Final = 0.05


class FairLock:
    """A reentrant lock that threads get in the order of their requests. So a busy trainer can't starve an evaluation.

    Attributes:
        longest_seconds: The longest time for which a thread has kept the lock.
    """

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._changed = threading.Condition(self._mutex)
        self._queue: deque[int] = deque()  # the ids of the owner and of the waiting threads
        self._depth = 0
        self._taken_at = self.longest_seconds = 0.0

    @property
    def is_awaited(self) -> bool:
        return len(self._queue) > 1

    @property
    def is_owned(self) -> bool:
        """Whether this thread has the lock, and was not evicted."""
        with self._mutex:
            return bool(self._queue) and self._queue[0] == threading.get_ident()

    def acquire(self, seconds: float = math.inf, cancelled: Callable[[], bool] = bool) -> bool:
        """Wait for the lock. Return False after this many seconds, or when `cancelled` returns True."""
        thread, queue = threading.get_ident(), self._queue
        with self._mutex:
            if thread not in queue:
                queue.append(thread)
            deadline = time.perf_counter() + seconds
            try:
                while queue[0] != thread:
                    if time.perf_counter() >= deadline or cancelled():
                        return False
                    self._changed.wait(POLL_SECONDS)
                if not self._depth:
                    self._taken_at = time.perf_counter()
                self._depth += 1
                return True
            finally:
                if queue[0] != thread or not self._depth:
                    queue.remove(thread)

    def release(self) -> None:
        with self._mutex:
            if self._queue and self._queue[0] == threading.get_ident():  # otherwise it was evicted
                self._depth -= 1
                if not self._depth:
                    self.longest_seconds = max(self.longest_seconds, time.perf_counter() - self._taken_at)
                    self._pass_on()

    def evict_after(self, seconds: float) -> None:
        """Wait until the lock is free, and abandon each owner that keeps it this long, because that thread hangs."""
        while not self.acquire(seconds):
            with self._mutex:
                if self._queue:
                    for thread in threading.enumerate():
                        if thread.ident == self._queue[0] and thread.daemon:
                            abandon(thread)
                    self._pass_on()
        self.release()

    def _pass_on(self) -> None:
        self._depth = 0
        self._queue.popleft()
        if self._queue:
            self._changed.notify_all()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *error: object) -> None:
        self.release()
