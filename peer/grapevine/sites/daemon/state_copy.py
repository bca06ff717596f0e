"""Resynchronizes a script from another peer after it missed reduced gradients of its `GradientRing`, or its weights diverged."""

import logging
import math
from typing import Final

from grapevine.checkpoints.snapshot import BadSnapshot
from grapevine.daemon.snapshots import Snapshots
from grapevine.sites.daemon.gradient_ring import GradientRing
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.peer")

#: A peer makes at least this many attempts, because a single one can take hours on a slow link.
MIN_ATTEMPTS: Final = 3


class StateCopy:
    """Retries copying another peer's state between rounds.

    Args:
        timeout: The total time for all attempts, in seconds. They can keep failing while the other peer's script runs a validation.
    """

    def __init__(self, ring: GradientRing, snapshots: Snapshots, timeout: float) -> None:
        self._ring, self._snapshots, self._timeout = ring, snapshots, timeout
        self._since, self._num_failed = math.inf, 0

    async def after_round(self, round: int, now: float) -> None:
        """Make one attempt if the script needs a copy. Raises Fatal."""
        peer, source = self._ring.state.peer, self._ring.source
        if source is None:
            if not self._ring.is_stale:
                self._since, self._num_failed = math.inf, 0
            return
        try:
            snapshot = await self._snapshots.fetch(source)
            if (snapshot.samples_clock, snapshot.algorithm.get("finished_in")) != self._ring.state_id():
                raise BadSnapshot("belongs to another round")
            await self._snapshots.take_over(snapshot, round)
        except (PeerUnreachable, BadSnapshot) as error:
            log.info("peer %d did not get the state of peer %d: %s", peer, source, error)
            self._since, self._num_failed = min(self._since, now), self._num_failed + 1
            if now >= self._since + self._timeout and self._num_failed >= MIN_ATTEMPTS:
                problem = f"peer {peer} did not get the state of peer {source} in {self._num_failed} attempts ({error})"
                raise Fatal(ExitCode.LOST, f"{problem}; check their link, and restart this peer") from None
        else:
            self._since, self._num_failed = math.inf, 0
