"""The order of a run's events. It depends only on the size of an epoch and on the log of the validations, so all peers get the same one.

As in Lightning, a validation comes before the end of its epoch. So if a task gets validations, an epoch ends only when the log covers it.
"""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from grapevine.members.validation_log import Entry
from grapevine.training.hooks import EPOCH_END, EPOCH_START, VALIDATION_END


class Event(NamedTuple):
    """One event. `samples` is its place in the run, even if a peer gets it later."""

    hook: str
    epoch: int
    samples: int
    metrics: tuple[tuple[str, float], ...] = ()


class Order:
    """Follows how far one peer has come in the sequence.

    Attributes:
        num_entries: How many entries of the log it has passed.
    """

    def __init__(self) -> None:
        self.num_entries = 0
        self._num_epoch_events = 0  # starts and ends alternate

    def advance(
        self, clock: int, epoch: int, log: Sequence[Entry] | None, *, limit: float = math.inf, is_last: bool = False
    ) -> Iterator[Event]:
        """Yield the new events up to a sample clock.

        Args:
            epoch: The samples of an epoch, or 0 if the run has no epochs.
            log: None if the task gets no validations.
            limit: The sample clock at which the run ends. No epoch starts there.
            is_last: Whether the training has ended. Epochs then end without a validation, and no further one starts.
        """
        end = int(min(limit, clock + (not is_last)))
        most = epoch and 2 * ((end + epoch - 1) // epoch)
        yield from self._epochs(1, epoch)
        while log is not None and self.num_entries < len(log) and (entry := log[self.num_entries]).samples <= clock:
            ended = epoch and entry.samples // epoch
            yield from self._epochs(2 * ended - 1, epoch)
            self.num_entries += 1
            if entry.metrics:
                yield Event(VALIDATION_END, max(self._num_epoch_events - 1, 0) // 2, entry.samples, entry.metrics)
            yield from self._epochs(min(2 * ended + 1, most), epoch)
        if epoch and (log is None or is_last):
            yield from self._epochs(min(2 * (clock // epoch) + 1, most), epoch)

    def _epochs(self, count: int, epoch: int) -> Iterator[Event]:
        while epoch and self._num_epoch_events < count:
            number, is_end = divmod(self._num_epoch_events, 2)
            self._num_epoch_events += 1
            yield Event(EPOCH_END if is_end else EPOCH_START, number, (number + is_end) * epoch)
