"""`RunLength`: a task's limit in samples or epochs, and the position of a time limit for its learning-rate schedule.

A limit in epochs is a limit in samples. A time limit is divided into TICKS. Each peer has its own clock, but replicas of one model must
use the same rate. So their all-reduce also combines the ticks that they propose, and they all use the result.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

#: The sum of the ticks of 2,048 peers is still exact in float32.
TICKS: Final = 1 << 13

#: Returns the fraction of the run's time limit that has passed on a peer's clock, or None without such a limit.
Elapsed = Callable[[], float | None]


def no_time_limit() -> None:
    """The `Elapsed` of a run without `--max-seconds`."""


def sample_limit(max_samples: int | None, max_epochs: float | None, epoch_samples: int) -> float:
    """Return the sample clock at which a run ends, or infinity. Epochs count only if `epoch_samples` is not 0."""
    of_epochs = round((max_epochs or 0.0) * epoch_samples, 6) if max_epochs and epoch_samples else math.inf
    return min(max_samples or math.inf, max(math.ceil(of_epochs), 1) if math.isfinite(of_epochs) else math.inf)


@dataclass(slots=True)
class RunLength:
    """One peer's view of the length of its run. Its four limits are those of the majority, and can change during the training.

    Attributes:
        epoch_samples: The size of the training set; with private data, that of all sites together. 0 means unknown.
        has_schedule: Whether the task's learning rate can depend on the length. This is equal on all peers.
        ticks: The time of the current round, from 1 to TICKS. 0 means that there is no time limit.
    """

    max_samples: int | None = None
    max_epochs: float | None = None
    epoch_samples: int = 0
    has_schedule: bool = False
    elapsed: Elapsed = no_time_limit
    ticks: int = 0
    max_rounds: int | None = None
    max_seconds: float | None = None

    @property
    def sample_limit(self) -> float:
        return sample_limit(self.max_samples, self.max_epochs, self.epoch_samples)

    @property
    def ends_by_epochs(self) -> bool:
        return self.sample_limit < (self.max_samples or math.inf)

    def epochs(self, samples_clock: int) -> float | None:
        return samples_clock / self.epoch_samples if self.epoch_samples else None

    def stop_reason(self, samples: float) -> str:
        """Return why a run ends that has reached `sample_limit` with this many samples."""
        if not self.ends_by_epochs:
            return f"{samples:,.0f} samples are done"
        return "1 epoch is done" if self.max_epochs == 1 else f"{self.max_epochs:g} epochs are done"

    def own_ticks(self) -> int:
        """Return the current ticks on this peer's clock. They never fall, because a scheduler can't step back."""
        if not self.has_schedule or (elapsed := self.elapsed()) is None:
            return self.ticks
        return max(math.ceil(min(elapsed, 1.0) * TICKS), self.ticks, 1)

    def agree(self, ticks: object) -> None:
        """Continue with the ticks of an all-reduce or of another peer, if they are valid."""
        if isinstance(ticks, int) and 0 <= ticks <= TICKS:
            self.ticks = ticks
