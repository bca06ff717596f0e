"""The part of the agreement on the members of a ring that needs a timer, the log or the network.

The protocol is in peer/gossip/views.py, and `Host` applies it. A peer takes part in it even while it computes. So the others only wait
while it copies a state."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.snapshots import Snapshots
from grapevine.exit_codes import ExitCode, Fatal
from grapevine.gossip.host import CatchUp
from grapevine.logs import event
from grapevine.state.snapshot import BadSnapshot
from grapevine.transport.client import PeerClient, PeerUnreachable

log = logging.getLogger("grapevine.peer")


class RingMembership:
    """Keeps a real peer in agreement with the others about the members of the ring.

    algorithm: the name of the algorithm. donor: returns a client with which this peer can copy the state of another peer."""

    def __init__(
        self,
        algorithm: str,
        control: ControlLinks,
        runner: RoundRunner,
        snapshots: Snapshots,
        donor: Callable[[int], PeerClient],
    ) -> None:
        self._algorithm = algorithm
        self._control = control
        self._runner = runner
        self._snapshots = snapshots
        self._donor = donor
        self._timer: asyncio.TimerHandle | None = None

    def update(self) -> None:
        """Continue the agreement. Call this after each change of links, of other peers' records, or of this peer's state."""
        self.stop()
        host, now = self._runner.host, time.monotonic()
        assert host.views is not None
        before = host.views.view
        if (again_at := host.update_view(now)) is not None:
            self._timer = asyncio.get_running_loop().call_later(again_at - now, self.update)
        if host.is_sum_broken:
            self._runner.exchanges_changed.set()
        if (view := host.views.view) is not None and view is not before:
            members = ", ".join(map(str, view.members))
            fields = event("view", epoch=view.epoch, members=list(view.members), round=self._control.round)
            log.info("peer %d: the members of the ring are now peers %s", self._control.peer, members, extra=fields)
        self._control.state_changed.set()

    def stop(self) -> None:
        """Cancel the timer of the agreement."""
        if self._timer is not None:
            self._timer.cancel()

    async def catch_up(self, action: CatchUp) -> bool:
        """Carry out the action, and return its result. Raises Fatal if the copy takes too long."""
        if not action.sources:
            await self._runner.resume(action.round)
            return True
        seconds = self._runner.host.settings.agreement_timeout / 2  # the other members wait for this peer
        try:
            async with asyncio.timeout(seconds):
                for source in action.sources:
                    if await self._copy(source, action):
                        return True
        except TimeoutError:
            message = f"peer {self._control.peer} could not copy the model within {seconds:g} s, while the others waited for it"
            raise Fatal(ExitCode.LOST, f"{message}; its link is too slow for --algorithm {self._algorithm}") from None
        return False

    async def _copy(self, source: int, action: CatchUp) -> bool:
        """Copy the state of another peer, if it is the wanted one, and continue in its round. Return whether the state was copied."""
        try:
            snapshot = await self._snapshots.fetch(self._donor(source))
            if (snapshot.samples_clock, snapshot.algorithm.get("finished_in")) != action.target:
                return False
            await self._snapshots.take_over(snapshot, action.round)
        except (PeerUnreachable, BadSnapshot) as missing:
            log.info("peer %d did not get the state of peer %d: %s", self._control.peer, source, missing)
            return False
        fields = event("caught-up", neighbor=source, round=action.round)
        log.warning("peer %d continues with the state of peer %d", self._control.peer, source, extra=fields)
        return True
