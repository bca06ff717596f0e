"""Decides whether a peer's work hangs, and whether its checkpoints are healthy. All methods get the time as an argument."""

import math
from typing import Final

#: The reasons for which a peer can be unhealthy.
REASONS: Final = ("trainer_hung", "evaluation_hung", "checkpoint_failed", "checkpoint_old")
#: The maximum length of a problem's description.
MAX_PROBLEM: Final = 300
#: Checkpoints are too old after this many intervals, but not before this many seconds.
OLD_INTERVALS, OLD_SECONDS = 4.0, 60.0


class HangDetector:
    """Detects a unit of work, such as a forward and backward pass, that takes more than `timeout` seconds.

    A duration that has occurred twice is normal, as on a slow device, and raises the limit to twice its length.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._work: int | None = None
        self._since = 0.0
        self._longest = [0.0, 0.0]  # in ascending order

    def check(self, work: int | None, now: float) -> float:
        """Return for how many seconds the work has hung, or 0.

        Args:
            work: A number that changes with each unit of work. None while there is no work, as during a wait for other peers.
        """
        if work != self._work:
            if self._work is not None:
                self._longest = sorted([*self._longest, now - self._since])[1:]
            self._work, self._since = work, now
        seconds = 0.0 if work is None else now - self._since
        return seconds if seconds > max(self._timeout, 2 * self._longest[0]) else 0.0


class CheckpointHealth:
    """Tracks the checkpoint writes of a task or a script.

    Args:
        every: The requested seconds between two checkpoints.
        cost: The shortest interval, as a multiple of `write_seconds`.

    Attributes:
        failure: Why the last checkpoint was not written, or "".
        write_seconds: The duration of the last write. A single write that hung does not count, so it delays no later checkpoint.
        least_interval: The shortest interval that the cost for the training allows.
        saved_at: When the last successful write began, or else the training.
    """

    def __init__(self, every: float, cost: float) -> None:
        self.failure = ""
        self.write_seconds = self.least_interval = 0.0
        self.saved_at = math.inf
        self._every, self._cost = every, cost
        self._writing_since = self._progress_at = self._unsaved_since = math.inf
        self._unsaved_seconds = 0.0
        self._was_late = False

    @property
    def interval(self) -> float:
        return max(self._every, self._cost * self.write_seconds, self.least_interval)

    @property
    def limit(self) -> float:
        """The seconds that a write may make no progress, and the seconds of training that may be unsaved."""
        return max(OLD_INTERVALS * self.interval, OLD_SECONDS)

    def advance(self, now: float) -> None:
        """Record that a round has ended. Without new rounds, a checkpoint does not become too old."""
        self.saved_at, self._unsaved_since = min(self.saved_at, now), min(self._unsaved_since, now)
        self._unsaved_seconds = now - self._unsaved_since

    def begin_write(self, now: float) -> None:
        self._writing_since = self._progress_at = now

    def continue_write(self, at: float) -> None:
        """Record that the write has made progress. `at` is in the future if its next progress can't be seen before then."""
        self._progress_at = at

    def end_write(self, now: float, failure: str = "") -> None:
        began, self._writing_since, self.failure = self._writing_since, math.inf, failure
        is_late, self._progress_at = now - self._progress_at > self.limit, math.inf
        if self._was_late or not is_late:
            self.write_seconds = now - began
        self._was_late = is_late
        if not failure:
            self.saved_at, self._unsaved_since, self._unsaved_seconds = began, math.inf, 0.0

    def problems(self, now: float) -> dict[str, str]:
        """Return the descriptions of the current problems, by reason."""
        seconds = now - self._writing_since
        if now - self._progress_at > self.limit:
            return {"checkpoint_old": f"a checkpoint write has not finished after {seconds:.0f} s; check the disk"}
        if self.failure:
            return {"checkpoint_failed": self.failure}
        if self._unsaved_seconds > self.limit and seconds < 0:
            return {"checkpoint_old": f"its last {self._unsaved_seconds:.0f} s of training are in no checkpoint"}
        return {}
