"""The training time of the whole run, which `--max-seconds` limits.

A peer's own clock misses the time in which it copied a state, was down, or its host was suspended. So each peer publishes its clock, and
sets it forward to a time that two of the others have reached. This needs no synchronized wall clocks.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.run_length import RunLength
from grapevine.members.digest import MAX_COUNT
from grapevine.members.records import State

#: The key of the clock in `Digest.further`.
RUN_SECONDS: Final = "run_seconds"
#: The pause between two comparisons, and the lag that a peer tolerates. Without a tolerance, errors would push all clocks forward.
FOLLOW_SECONDS: Final = 1.0


class RunClock:
    """One peer's copy of the run's clock.

    Args:
        trained: Returns how long this process has trained.
        length: Has the time limit of the run.

    Attributes:
        missed: How long the run has trained without this process.
    """

    def __init__(self, coordination: Coordination, trained: Callable[[], float], length: RunLength) -> None:
        self.missed = 0.0
        self._coordination, self._trained, self._length = coordination, trained, length

    def seconds(self) -> float:
        return self.missed + self._trained()

    def elapsed(self) -> float | None:
        """Return the fraction of the run's time limit that has passed, or None without one. Any thread may call this."""
        return self.seconds() / limit if (limit := self._length.max_seconds) else None

    def of_others(self) -> float:
        """Return the second latest clock of the reachable peers, or the only one. Return 0 if none has published one."""
        members, now, clocks = self._coordination.members, asyncio.get_running_loop().time(), []
        for slot in self._coordination.connected() - {members.slot}:
            member, published_at = members.held[slot]
            if not 0 < (seconds := member.digest.further.get(RUN_SECONDS, 0.0)) <= MAX_COUNT:
                continue
            if member.state is State.TRAINING:
                clocks.append(seconds + now - published_at)
            elif member.is_complete and member.limits == members.own.limits:
                clocks.append(seconds)
        return min(sorted(clocks)[-2:], default=0.0)

    def follow(self) -> bool:
        """Set this clock forward if it lags. Return whether it did."""
        if (lag := self.of_others() - self.seconds()) > FOLLOW_SECONDS:
            self.missed += lag
        return lag > FOLLOW_SECONDS
