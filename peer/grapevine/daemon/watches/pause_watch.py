"""Notices that this process was suspended, and that the others may have finished the run meanwhile (`Pause` in gossip/partitions.py)."""

import asyncio
import time
from typing import Final

from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.partitions import Pause, Split

TICK_SECONDS: Final = 0.5
#: The other peers keep their links to a silent process for at least this long.
MIN_PAUSE_SECONDS: Final = 3.0


class PauseWatch:
    """Compares the clocks between two ticks. The monotonic one stops while a laptop sleeps, so it also reads the wall clock.

    Attributes:
        pause: The last pause, until this peer is part of a majority again.
    """

    def __init__(self, coordination: Coordination) -> None:
        self.pause: Pause | None = None
        self._coordination, self._now = coordination, asyncio.get_running_loop().time
        self._ticked: tuple[float, float] | None = None
        self._lost: set[int] = set()  # as of the last tick

    async def run(self) -> None:
        """Tick until the task is cancelled."""
        try:
            while True:
                self._tick()
                await asyncio.sleep(TICK_SECONDS)
        finally:
            self._ticked = None

    def split(self) -> Split | None:
        """Return why this peer's model is not the result of the run, or None."""
        if self._ticked is not None:  # after a pause, other timers may run first
            self._tick()
        return (
            None if self.pause is None else self.pause.split(self._coordination.members, self._coordination.connected())
        )

    def _tick(self) -> None:
        members, connected = self._coordination.members, self._coordination.connected()
        others = members.held.keys() - {members.slot}
        before, self._ticked = self._ticked, (now := self._now(), wall := time.time())
        if before is not None and (seconds := max(now - before[0], wall - before[1])) >= MIN_PAUSE_SECONDS:
            earlier = self.pause or Pause(now, 0.0, set())
            self.pause = Pause(now, earlier.seconds + seconds, earlier.unconfirmed | (others - self._lost))
        self._lost = others - connected
        if self.pause is not None and self.pause.is_over(members, connected, now):
            self.pause = None
