"""Finds out whether each link of a peer is direct, forwarded or missing, and reports changes to the user."""

import asyncio
import logging
import math
from typing import ClassVar, Final

from grapevine.channel.events import LinksChanged, emit
from grapevine.gossip.core.coordination import Coordination
from grapevine.members.digest import publish_every
from grapevine.members.links import MAX_FORWARDER, MAX_LINKS, ROUTES, LinkStatus, Pair, by_pair, describe
from grapevine.monitoring.report.edge_rates import EdgeRates
from grapevine.system.logs import event
from grapevine.transport.base import Transport

log = logging.getLogger("grapevine.peer")

CHECK_SECONDS: Final = 0.25
#: A link is silent if nothing arrived on it for this long. The unit of this and the next two constants is the heartbeat interval
#: (`publish_every`), which is one second for up to 32 peers.
SILENT_AFTER: Final = 3.0
#: A peer is live if its newest record is not older than this. Other peers pass on its records if its own link fails.
LIVE_FOR: Final = 7.0
#: The link to a live peer is missing if it has been down or silent for this long. A forwarded link can take 8 s to come up.
MISSING_AFTER: Final = 10.0
FIX: Final = (
    "Training may slow down or stall. Check the firewalls: all peers must be able to connect to one common peer"
)


def longest_round_trip(transport: Transport) -> float:
    """Return the unloaded round-trip time to the farthest peer on another host, in seconds, or 0 if unknown."""
    links = (transport.traffic()[peer] for peer in transport.linked())
    return max((link.min_round_trip_seconds for link in links if link.data_plane != "local"), default=0.0)


class LinkWatch:
    """Logs the changes of this peer's links.

    Args:
        prints: Whether to also print the changes of all links in the cluster, because scripts hide the log.
    """

    #: The peers of one process share a terminal, so only the first of these prints.
    _printing: ClassVar[list[LinkWatch]] = []

    def __init__(self, coordination: Coordination, transport: Transport, rates: EdgeRates, *, prints: bool) -> None:
        self._coordination, self._members = coordination, coordination.members
        self._transport = transport
        self._rates = rates
        self._prints = prints
        self._every = publish_every(self._members.num_slots)
        self._now = asyncio.get_running_loop().time
        self._received: dict[int, tuple[int, float]] = {}  # peer -> (its bytes, when they last grew)
        self._failing_since: dict[tuple[int, int], float] = {}  # by peer and process
        self._reported: dict[
            Pair, tuple[str, str]
        ] = {}  # the last route and forwarder of links that were not always direct

    async def run(self) -> None:
        if self._prints:
            self._printing.append(self)
        try:
            while True:
                self._check()
                self._report()
                await asyncio.sleep(CHECK_SECONDS * self._every)
        finally:
            if self._prints:
                self._printing.remove(self)

    def status(self, peer: int) -> LinkStatus:
        """Return the status of the link to `peer`. The route is empty if there is no link because `peer` never started or left."""
        now, member = self._now(), self._members.get(peer)
        since = now if member is None else self._failing_since.get((peer, member.process), now)
        if now - since >= MISSING_AFTER * self._every:
            return LinkStatus(peer, "missing")
        if peer in self._transport.linked():
            traffic = self._transport.traffic()[peer]
            route = "forwarded" if traffic.forwarder else "direct"
            seconds = math.nan if self._is_silent(peer) else traffic.round_trip_seconds
            return LinkStatus(peer, route, traffic.forwarder[:MAX_FORWARDER], seconds, *self._rates.recent(peer, now))
        if member is None or member.has_left:
            return LinkStatus(peer, "")
        return LinkStatus(peer, "connecting" if self._is_live(peer) else "missing")

    def published(self) -> tuple[LinkStatus, ...]:
        """Return up to MAX_LINKS links to live peers, worst first. Ties are ordered so that a link's two ends omit different links."""
        slot, num_slots = self._members.slot, self._members.num_slots
        links = map(self.status, self._live_neighbors())
        ranked = sorted(
            links, key=lambda link: (ROUTES.index(link.route), link.answers, (link.peer - slot) % num_slots)
        )
        return tuple(ranked[:MAX_LINKS])

    def _live_neighbors(self) -> list[int]:
        own = self._coordination
        return [peer for peer in own.schedule.links(own.round, own.peer) if self._is_live(peer)]

    def _is_live(self, peer: int) -> bool:
        held = self._members.held.get(peer)
        return (
            held is not None and not held.member.has_left and self._now() - held.published_at < LIVE_FOR * self._every
        )

    def _is_silent(self, peer: int) -> bool:
        return peer in self._received and self._now() - self._received[peer][1] > SILENT_AFTER * self._every

    def _check(self) -> None:
        now, linked = self._now(), self._transport.linked()
        for peer, traffic in self._transport.traffic().items():
            if peer not in self._received or self._received[peer][0] != traffic.bytes_received:
                self._received[peer] = traffic.bytes_received, now
        failing = (peer for peer in self._live_neighbors() if peer not in linked or self._is_silent(peer))
        keys = ((peer, self._members.held[peer].member.process) for peer in failing)
        self._failing_since = {key: self._failing_since.get(key, now) for key in keys}

    def _report(self) -> None:
        slot, held = self._members.slot, self._members.held
        live = {peer for peer in (held if self._prints else (slot, *self._live_neighbors())) if self._is_live(peer)}
        reports = {peer: held[peer].member.digest.links for peer in live if self._prints} | {slot: self.published()}
        if not self._reported and all(link.route == "direct" for links in reports.values() for link in links):
            return
        changed = {
            pair: link
            for pair, link in by_pair(reports).items()
            if live.issuperset(pair)
            and (link.answers or link.route == "missing")
            and (link.route, link.forwarder) != self._reported.get(pair, ("direct", ""))
        }
        for pair, link in changed.items():
            before, _ = self._reported.get(pair, ("direct", ""))
            self._reported[pair] = link.route, link.forwarder
            if slot in pair:
                fields = event("link-route", neighbor=sum(pair) - slot, route=link.route, forwarder=link.forwarder)
                level = logging.WARNING if "missing" in (link.route, before) else logging.INFO  # NAT is no fault
                log.log(level, "peer %d: %s", slot, describe({pair: link}, link.route), extra=fields)
        if self._prints and self._printing[0] is self:
            for route in ROUTES:
                links = [
                    (*pair, each.forwarder, each.round_trip_seconds)
                    for pair, each in changed.items()
                    if each.route == route
                ]
                if links:
                    emit(LinksChanged(route, links, FIX if route == "missing" else ""))
