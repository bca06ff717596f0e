"""Holds a step open for a peer that copies the state, if that peer could not catch up after its last copy."""

from typing import Final

from grapevine.shared_batch.leading.team import RETRY_COST
from grapevine.shared_batch.messages import (
    Join,
)

#: A step waits HOLD_SECONDS for a peer that copies the state, if that peer failed to catch up before. On a slow link, it also waits for the
#: transfer time of HOLD_GRADIENTS int8 gradients, which covers float32 weights, two optimizer moments and a margin.
HOLD_SECONDS: Final = 60.0
HOLD_GRADIENTS: Final = 24
#: The upper bound of that time, because the peer reports its own gradient size. A copy that goes on extends the wait beyond it.
MAX_HOLD_SECONDS: Final = 600.0


class Holds:
    """Tracks the peers that a step waits for while they copy the state.

    Attributes:
        until: The peers for which the step waits, each with its deadline.
    """

    def __init__(self) -> None:
        self.until: dict[int, float] = {}
        self._was_held: set[int] = set()  # peers for which steps have waited since their last gradient
        self._next_at: dict[int, float] = {}  # the earliest time of each peer's next hold

    def is_too_soon(self, slot: int, now: float) -> bool:
        """Return whether a peer needs a hold again so soon that it can't follow the steps."""
        return now < self._next_at.get(slot, now)

    def begin(self, slot: int, join: Join, link_seconds: float, now: float) -> None:
        if join.waits and slot not in self._was_held:
            seconds = HOLD_SECONDS + HOLD_GRADIENTS * join.shrinkage * link_seconds
            self.until[slot] = now + min(seconds, MAX_HOLD_SECONDS)
            self._was_held.add(slot)

    def extend(self, slot: int, step_seconds: float, now: float) -> None:
        """Handle a peer that is still copying. It ends a stalled copy by itself, and then needs time to load it and to compute a shard."""
        if slot in self.until:
            self.until[slot] = max(self.until[slot], now + HOLD_SECONDS + 2 * step_seconds)

    def arrived(self, slot: int, opened_at: float, now: float) -> None:
        """Handle a gradient that is in time.

        Args:
            opened_at: When the step was opened.
        """
        self._end(slot, opened_at, now)
        self._was_held.discard(slot)

    def end_all(self, opened_at: float, now: float) -> None:
        for slot in list(self.until):
            self._end(slot, opened_at, now)

    def forget(self, slot: int) -> None:
        self.until.pop(slot, None)
        self._next_at.pop(slot, None)

    def _end(self, slot: int, opened_at: float, now: float) -> None:
        if self.until.pop(slot, None) is not None:
            self._next_at[slot] = now + RETRY_COST * (now - opened_at)
