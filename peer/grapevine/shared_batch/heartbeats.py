"""The timers of a follower: when it sends a heartbeat, and when its leader counts as silent."""

from typing import Final

from grapevine.balancing.silence import SilenceLimit
from grapevine.shared_batch.loop import LoopState
from grapevine.shared_batch.replica import CopyState, Replica
from grapevine.shared_batch.rules import SITE_SILENT_SECONDS, Rules

#: The `SilenceLimit` for the leader. It shrinks with each step.
MAX_SILENT_SECONDS: Final = 4.8
SILENT_DECAY: Final = 0.999
#: The peer of a script, a site, and a peer whose copy holds a step, send a heartbeat after this many seconds without a gradient.
HEARTBEAT_SECONDS: Final = 0.2


class Heartbeats:
    """Schedules a follower's heartbeats and detects a silent leader.

    Attributes:
        suspected: A leader that was lost because it was silent. It may only have been slow.
    """

    def __init__(self, rules: Rules, replica: Replica) -> None:
        self.limit = SilenceLimit(MAX_SILENT_SECONDS, SILENT_DECAY)
        self.suspected: int | None = None
        self._rules = rules
        self._replica = replica
        self._heard_at = self._beat_at = 0.0

    @property
    def beat_at(self) -> float | None:
        is_awaited = self._rules.stragglers != "redo" or self._replica.is_held
        return self._beat_at if is_awaited and self._replica.is_member else None

    @property
    def is_working(self) -> bool:
        """Whether the leader should wait for this peer. A site that only waits for the leader must not keep the step open."""
        replica = self._replica
        is_busy = (
            replica.loop.state is LoopState.COMPUTING or replica.copy is CopyState.FETCHING or replica.sums.running
        )
        return self._rules.stragglers != "sites" or (bool(is_busy) and not self._rules.is_hung())

    @property
    def silent_at(self) -> float | None:
        """When the leader times out, or None if this peer expects no heartbeats.

        On a slow link, heartbeats can queue for seconds behind a large vector. So during a transfer, the leader counts as lost only if the
        connection closes or the transfer times out.
        """
        replica = self._replica
        if replica.sums.running or replica.copy is CopyState.FETCHING:
            return None
        is_waiting = replica.is_member and replica.loop.state is LoopState.WAITING
        seconds = SITE_SILENT_SECONDS if self._rules.stragglers == "sites" else self.limit.seconds
        return self._heard_at + seconds if is_waiting else None

    def restart(self, now: float) -> None:
        """Restart the leader's timeout."""
        self._heard_at = now

    def sent(self, now: float) -> None:
        self._beat_at = now + HEARTBEAT_SECONDS

    def suspect(self, leader: int) -> None:
        self.suspected = leader

    def clear_suspicion(self) -> None:
        self.suspected = None
        self.limit.double()
