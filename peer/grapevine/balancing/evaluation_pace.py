"""Limits the time that evaluations take, for tasks and for the callbacks of `grapevine.Gossip`."""

import math
from typing import Final

#: The largest fraction of the time that one kind of periodic evaluation takes by default.
SHARE: Final = 0.05
#: The same for evaluations that the user has asked for, with `--target-loss` or `--metrics-eval-every`.
REQUESTED_SHARE: Final = 0.1
#: The shortest pause between two validations is this fraction of the training time so far, within these bounds in seconds.
OF_TRAINING, MIN_PAUSE, MAX_PAUSE = 0.02, 2.0, 60.0
#: After a validation was interrupted, the next one gets this many times as long.
GROWTH: Final = 4.0
#: A validation copies the model, which can't be interrupted, at about this many bytes per second.
COPY_BYTES: Final = 5e8


def pause_after(seconds: float, busy_seconds: float, every: float, share: float = REQUESTED_SHARE) -> float:
    """Return the pause in seconds that keeps evaluations below a share of the time.

    Args:
        seconds: Wall time of the last evaluation.
        busy_seconds: Its CPU time, or the time for which it has paused the training if that is longer.
        every: Requested interval between evaluations.
    """
    return max(every - seconds, busy_seconds / share - seconds, 0.0)


class Pace:
    """Keeps validations below SHARE of the time, also before their duration is known.

    Until one has finished, each may take only SHARE of the pause before it. If that is too short, a longer pause follows.

    Args:
        num_bytes: The size of the model.

    Attributes:
        pause: The seconds until the next validation.
    """

    def __init__(self, num_bytes: int = 0) -> None:
        self.pause = max(MIN_PAUSE, num_bytes / COPY_BYTES / SHARE)
        self._seconds = math.inf  # of the last validation that has finished

    @property
    def limit(self) -> float | None:
        """After how many seconds the next validation is interrupted, or None."""
        return SHARE * self.pause if self._seconds == math.inf else None

    def interrupted(self, seconds: float) -> None:
        self.pause = max(GROWTH * self.pause, seconds / SHARE)

    def finished(self, seconds: float, training_seconds: float) -> None:
        usual, self._seconds = (
            min(seconds, self._seconds),
            seconds,
        )  # one wait for a lost peer must not cause a long pause
        least = min(max(OF_TRAINING * training_seconds, MIN_PAUSE), MAX_PAUSE)
        self.pause = max(least, pause_after(usual, usual, 0.0, SHARE))
