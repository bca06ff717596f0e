"""Clocks that replace the real time in tests of the trainer."""

import queue
import threading

from grapevine.training.chunks.trainer import Clock


class SkippingClock(Clock):
    """A clock that skips waiting times: a wait returns at once, and the clock advances by its length."""

    def __init__(self) -> None:
        self.time = 100.0

    def now(self) -> float:
        return self.time

    def wait(self, condition: threading.Condition, seconds: float | None) -> None:
        if seconds is None:
            condition.wait()
        else:
            self.time += seconds


class ManualClock(Clock):
    """A clock that advances only when the test calls `advance`.

    sleeps: for each wait of the trainer, how many seconds it must last."""

    def __init__(self) -> None:
        self.time = 100.0
        self.sleeps: queue.Queue[float] = queue.Queue()
        self._sleeping: threading.Condition | None = None

    def now(self) -> float:
        return self.time

    def wait(self, condition: threading.Condition, seconds: float | None) -> None:
        self._sleeping = condition
        if seconds is not None:
            self.sleeps.put(seconds)
        condition.wait()

    def advance(self, seconds: float) -> None:
        assert self._sleeping is not None
        with self._sleeping:
            self.time += seconds
            self._sleeping.notify_all()
