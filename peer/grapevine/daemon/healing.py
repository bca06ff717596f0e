"""Runs the `Healer` of a real peer, and logs the changes of its graph."""

import asyncio
import logging
from typing import Final

from grapevine.daemon.control_links import ControlLinks
from grapevine.gossip.core.healer import BATCH_SECONDS
from grapevine.members.records import State
from grapevine.system.logs import event

log = logging.getLogger("grapevine.peer")

#: Above this number of peers, the pause between two updates of the graph grows in proportion.
BATCH_PEERS: Final = 16


def heal(control: ControlLinks) -> None:
    """Update the graph now, and connect to the new neighbours."""
    coordination = control.coordination
    if coordination.healer is None:
        return
    if coordination.heal(asyncio.get_running_loop().time()):
        control.state_changed.set()
        if coordination.members.own.state is State.TRAINING:
            size = len(coordination.healer.schedule.members)
            fields = event("graph-changed", members=size, round=control.round)
            log.info("peer %d continues on a graph of %d peers", control.peer, size, extra=fields)
    control.neighbors.update()


async def keep_healing(control: ControlLinks) -> None:
    """Update the graph after each change of the members or links, until this is cancelled. Return at once if the graph is fixed."""
    healer, changed = control.coordination.healer, control.view_changed
    while healer is not None:
        heal(control)
        await changed.next(healer.due_at - asyncio.get_running_loop().time())
        # An update traverses the whole graph, so a large cluster collects changes for longer.
        await asyncio.sleep(BATCH_SECONDS * max(control.coordination.members.num_slots / BATCH_PEERS, 1.0))
