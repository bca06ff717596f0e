"""Ends a training phase of a gossip script: finds the peers that continue with the next phase, or compares the final models."""

import asyncio
from typing import Final

from grapevine.daemon.control_links import ControlLinks
from grapevine.gossip.ending import trains_on
from grapevine.members.loop_progress import LoopProgress
from grapevine.sites.channel.gossip import LoopEnded
from grapevine.sites.channel.messages import LeftCluster
from grapevine.sites.daemon.script_end import CHECK_SECONDS, STUCK_SECONDS, other_loops

#: A script that has ended waits this many seconds for the checksums of the others. One that ends later still makes the comparison.
COMPARE_SECONDS: Final = 5.0


class PhaseEnd:
    """Coordinates the end of a phase with the other peers.

    Attributes:
        ended: The script's `LoopEnded` message, once it finished with the mean model.
        num_next: How many peers begin the next phase.
    """

    def __init__(self, control: ControlLinks) -> None:
        self.ended: LoopEnded | None = None
        self.num_next = 0
        self._control = control

    def see(self, ended: LoopEnded) -> None:
        self.ended = ended

    async def finish(self, *, has_longer: bool) -> LeftCluster:
        """Wait until the other scripts have ended this phase too, and return the reply for this one. See `MeanReport.has_longer`."""
        if (ended := self.ended) is None:
            return LeftCluster()
        control, now = self._control, asyncio.get_running_loop().time
        control.publish_loop(has_finished=True, **ended._asdict())
        until = now() + (STUCK_SECONDS if ended.goes_on else COMPARE_SECONDS)
        members = control.coordination.members
        own = members.own.loop

        def counts(loop: LoopProgress) -> bool:
            return loop.goes_on or not loop.has_left_before(own.num_left)

        while True:
            others = [*filter(counts, other_loops(control).values())]
            if not ended.goes_on and (has_longer or any(trains_on(each, own) for each in others)):
                return LeftCluster(others_train_on=True)
            if now() >= until or all(each.has_finished for each in others):
                break
            await asyncio.sleep(CHECK_SECONDS)
        loops = [loop for each in members.held.values() if (loop := each.member.loop).has_finished and counts(loop)]
        self.num_next = sum(each.goes_on for each in loops)
        if 0 < self.num_next < len(loops):
            return LeftCluster("phase", ended.goes_on and self.num_next > 1)
        causes = (name for name in ("trained", "untrained") if len({getattr(each, name) for each in loops}) > 1)
        return LeftCluster(next(causes, ""), ended.goes_on)
