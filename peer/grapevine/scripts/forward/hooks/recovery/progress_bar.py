"""Shows the progress of a fast-forward: as one updating line on a terminal, and otherwise as an occasional notice."""

from collections import deque
from datetime import timedelta
from typing import Final

from grapevine.channel.events import FastForwarding, emit
from grapevine.scripts.system.status_line import StatusLine, has_terminal

#: The seconds before the first output, between two updates of the bar, and between two notices.
FIRST_SECONDS: Final = 1.0
BAR_SECONDS: Final = 0.2
NOTICE_SECONDS: Final = 30.0
#: The remaining time is estimated from this many updates.
NUM_SAMPLES: Final = 150
BAR_WIDTH: Final = 12


class ProgressBar:
    """The progress of one fast-forward."""

    def __init__(self) -> None:
        self._samples = deque[tuple[float, int]](maxlen=NUM_SAMPLES)  # the time, and the steps left
        self._line: StatusLine | None = None
        self._due_at = 0.0

    def update(self, done: int, total: int, now: float) -> None:
        """Show that `done` of `total` steps are complete. The total grows if other peers continue to train."""
        if not self._samples:
            self._due_at = now + FIRST_SECONDS
        elif now < self._samples[-1][0] + BAR_SECONDS:
            return
        self._samples.append((now, total - done))
        if now < self._due_at or (total - done <= 1 and self._line is None):
            return
        if self._line is None and has_terminal():
            self._line = StatusLine()
        if self._line is None:
            self._due_at = now + NOTICE_SECONDS
            emit(FastForwarding(done, total, self._time_left()))
        else:
            bar = ("#" * (BAR_WIDTH * done // total)).ljust(BAR_WIDTH, "-")
            self._line.show(f"grapevine: fast-forwarding [{bar}] {done}/{total} steps, {self._time_left()}")

    def close(self) -> None:
        if self._line is not None:
            self._line.close()
            self._line = None

    def _time_left(self) -> str:
        began, before = self._samples[0]
        now, left = self._samples[-1]
        if left >= before:
            return "not catching up"
        return f"{timedelta(seconds=round(left * (now - began) / (before - left)))} left"
