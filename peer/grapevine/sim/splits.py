"""Finds out whether a simulated run ends without a common model. Unlike a real peer, the simulator knows the true graph."""

import logging
from collections.abc import Callable, Iterable, Mapping

from grapevine.gossip.partitions import Split, one_way, partitioned, slow_warning, unmixed
from grapevine.sim.driver import SimPeer
from grapevine.system.logs import event
from grapevine_topology.graph import component

log = logging.getLogger("grapevine.peer")


def find_split(peers: Mapping[int, SimPeer], usable: Callable[[int], Iterable[int]], now: float) -> Split | None:
    """Return why the surviving `peers` have no common model, or None. `usable` returns the links that a peer has or may open."""
    part = component(first := min(peers), peers, usable)
    if split := partitioned(part, peers.keys() - part):
        return split
    for peer in peers.values():
        peer.stalled.see_wait(now)
    if slow := next((peer for peer in peers.values() if peer.stalled.slow), None):
        members = sorted(slow.stalled.slow)
        log.warning("%s", slow_warning(slow.peer, members), extra=event("slow-mixing", members=members))
    if split := one_way(peers[first].schedule, peers, lambda i: peers[i].stalled.ends):
        return split
    if not (reasons := [reason for peer in peers.values() for reason in peer.stalled.reasons.values()]):
        return None
    return unmixed(
        first, peers, lambda i: peers[i].schedule.links(peers[i].round, i), lambda i: peers[i].stalled.ends, reasons
    )
