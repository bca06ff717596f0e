"""Connects the transport of a peer to the control protocol (`Coordination`), which decides when a round ends and who takes part in it.

This module also reports events to the log, the metrics and the web page. The transport calls the `on_...` methods. The tasks of the peer
wait for `state_changed`, and then check their conditions again. All methods run on the event loop and return at once.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from grapevine.daemon.broadcast_links import BroadcastLinks
from grapevine.daemon.prometheus_metrics import PeerMetrics
from grapevine.gossip.closing import ClosingPolicy
from grapevine.gossip.coordination import MAY_END_ROUND, Closed, Coordination
from grapevine.gossip.members import Member, NewRecord, State
from grapevine.logs import event
from grapevine.topology import Schedule
from grapevine.transport.base import ExchangeKey, LossReason, Transport
from grapevine.web.cluster_monitor import ClusterMonitor

if TYPE_CHECKING:
    from grapevine.daemon.spans import PeerSpans
    from grapevine.daemon.stepping import Stepping

log = logging.getLogger("grapevine.conversation")


class RefusedLink(NamedTuple):
    """A failed attempt to connect to a peer, in which one of the two peers refused the other one.

    field, sentence: the reason, see `grapevine.transport.handshake.Refusal`. time: when it happened, in seconds on the clock of the event
    loop."""

    field: str
    sentence: str
    time: float


class ControlLinks:
    """Handles the control messages of one peer, and the changes of its links. It is the `Listener` of the transport.

    state_changed: an event for waiting tasks. It is set after a message, a new or lost link, a finished batch, or a request to stop.
    refusals: the latest refused connection to each peer without a link.
    broadcast_links: sends broadcast messages; None if the algorithm has none.
    stepping: makes steps together with the other machines; None with other algorithms.
    required_role: returns the role of a peer if this peer can't continue without it, for instance "its parameter server". Returns "" for
    other peers.
    on_changes: called with the new records that other peers have published about themselves.
    on_membership: called when other peers have become reachable or unreachable, or propose other members for the next sum.
    on_rival: called while another process uses the id of this peer.
    For the parameters, see `Coordination`.
    """

    def __init__(
        self,
        peer: int,
        schedule: Schedule,
        closing: ClosingPolicy,
        transport: Transport,
        metrics: PeerMetrics,
        monitor: ClusterMonitor,
        *,
        payload_means_closed: bool,
        round_timeout: float,
        idle: Collection[int] = (),
        process: int = 0,
    ) -> None:
        self.peer = peer
        self.state_changed = asyncio.Event()
        self.refusals: dict[int, RefusedLink] = {}
        self.broadcast_links: BroadcastLinks | None = None
        self.stepping: Stepping | None = None
        self.spans: PeerSpans | None = None
        self.required_role: Callable[[int], str] = lambda peer: ""
        self.on_changes: Callable[[Sequence[NewRecord]], None] = lambda changes: None
        self.on_rival: Callable[[], None] = lambda: None
        self.on_membership: Callable[[], None] = lambda: None
        self.coordination = Coordination(
            peer,
            schedule,
            closing,
            transport,
            payload_means_closed=payload_means_closed,
            round_timeout=round_timeout,
            idle=idle,
            process=process,
        )
        self._metrics = metrics
        self._monitor = monitor
        self._is_leaving = False
        self._seen: set[int] = set()  # peers that had a link, or whose missing link was logged
        self._now: Callable[[], float] = asyncio.get_running_loop().time

    @property
    def round(self) -> int:
        """The number of the round in which this peer is. The first round has the number 0."""
        return self.coordination.round

    @round.setter
    def round(self, round: int) -> None:
        self.coordination.round = round

    # the state of this peer

    def announce(self, state: State, **changes: Any) -> None:
        """Publish that this peer has a new state, for instance that it trains now.

        changes: new values of other fields in the record that this peer publishes about itself."""
        self.coordination.announce(state, self._now(), **changes)
        self.on_membership()
        self.state_changed.set()

    def announce_exit(self) -> None:
        """Publish that this peer is about to exit. Then it closes its links itself, so the end of a link is no longer logged as a
        failure."""
        self.announce(State.DRAINING)
        self._is_leaving = True

    def claim_slot(self) -> None:
        """Take over the id of this peer from another process. Call this only after that process has ended."""
        self.coordination.claim_slot(self._now())
        self.state_changed.set()

    def report_loss(self, peer: int, reason: str, *, is_new_suspect: bool) -> None:
        """Log a failed exchange if this peer has stopped waiting for the neighbour because of it, or if there has never been a link to the
        neighbour. `on_link_down` logs the loss of a link."""
        if is_new_suspect:
            role = self.required_role(peer)
            effect = f"can't continue without {role}" if role else f"continues without peer {peer}"
            fields = event("neighbor-silent", neighbor=peer, round=self.round)
            log.warning("peer %d %s, which does not respond", self.peer, effect, extra=fields)
        elif reason == LossReason.LINK_DOWN and peer not in self._seen:
            self._seen.add(peer)
            log.warning("peer %d has no link to peer %d", self.peer, peer, extra=event("no-link", neighbor=peer))

    # events of the transport (`Listener`)

    def on_closed(self, peer: int, closed: Closed) -> None:
        kind = self.coordination.receive_closed(peer, closed, time.monotonic())  # the clock of the rounds
        self._metrics.closed_message(kind)
        if kind in MAY_END_ROUND:
            self.state_changed.set()

    def on_members(self, peer: int, members: Sequence[Member]) -> None:
        changes = self.coordination.receive_members(peer, members, self._now())
        urgent = [change for change in changes if change.is_urgent]
        for change in urgent:
            self._log_change(peer, change)
        if urgent:
            self.on_membership()
        self._monitor.changed(changes)
        self.on_changes(changes)
        is_claimed = self.coordination.members.rival is not None
        if is_claimed:
            self.on_rival()
        if changes or is_claimed:
            self.state_changed.set()

    def _log_change(self, sender: int, change: NewRecord) -> None:
        before, after = change
        slot = after.slot
        if before is None or before.state is not after.state:
            state = after.state.name.lower()
            fields = event("member", member=slot, state=state, round=after.round)
            log.info("peer %d: peer %d is %s, according to peer %d", self.peer, slot, state, sender, extra=fields)
        if after.has_left and (before is None or not before.has_left):
            self._monitor.left(slot)
        elif (
            after.state is State.TRAINING and after.incarnation and (before is None or before.state is not after.state)
        ):
            back = event("peer-back", origin=slot, round=self.round)
            log.warning("peer %d: peer %d takes part again after a restart", self.peer, slot, extra=back)
            self._monitor.restarted(slot)

    def on_link_up(self, peer: int, process: int) -> None:
        was_missing = peer in self._seen  # otherwise this is the first link to that peer
        self._seen.add(peer)
        self.refusals.pop(peer, None)
        if self.coordination.link_up(peer, process, self._now()) and was_missing:
            log.warning("peer %d has a link to peer %d again", self.peer, peer, extra=event("link-back", neighbor=peer))
        if self.broadcast_links is not None:
            self.broadcast_links.link_up(peer)
        if self.stepping is not None:
            self.stepping.link_up(peer)
        self.on_membership()
        self.state_changed.set()

    def on_link_down(self, peer: int, reason: str) -> None:
        if self.broadcast_links is not None:
            self.broadcast_links.link_down(peer)
        if self.stepping is not None:
            self.stepping.link_down(peer)
        if not self._is_leaving:
            # If the peer has left or was silent before, the log already contains a message about it. So this one is less important.
            level = logging.WARNING if self.coordination.link_down(peer, self._now()) else logging.INFO
            lost = event("link-lost", neighbor=peer, reason=reason)
            name = self.required_role(peer) or f"peer {peer}"
            log.log(level, "peer %d lost its link to %s: %s", self.peer, name, reason, extra=lost)
            if self.broadcast_links is not None and not self.broadcast_links.broadcast.links:
                alone = "peer %d trains alone until it can reach a neighbour again"
                log.log(level, alone, self.peer, extra=event("alone"))
            self.on_membership()
        self.state_changed.set()

    def on_message(self, peer: int, data: bytes) -> str:
        if self.stepping is not None:
            return self.stepping.receive(peer, data)
        return (
            "it sent an unexpected message"
            if self.broadcast_links is None
            else self.broadcast_links.receive(peer, data)
        )

    def on_refused(self, peer: int | None, field: str, sentence: str) -> None:
        self._metrics.refused(field)
        self._monitor.refused(sentence)
        if peer is not None:
            before = self.refusals.get(peer)
            if before is None or before.field != field:
                refused = event("refused", neighbor=peer, reason=sentence)
                log.warning("peer %d has no link to peer %d: %s", self.peer, peer, sentence, extra=refused)
            self.refusals[peer] = RefusedLink(field, sentence, self._now())
        self.state_changed.set()

    def on_dropped(self, peer: int | None, reason: str) -> None:
        self._metrics.dropped(reason)

    def on_first_frame(self, peer: int, round: int) -> None:
        kind = self.coordination.receive_payload(peer, round, time.monotonic())
        if kind is not None:
            self._metrics.closed_message(kind)
        if kind is not None or peer in self.coordination.requests:
            self.state_changed.set()

    def on_trace(self, peer: int, key: ExchangeKey, traceparent: str) -> None:
        if self.spans is not None:
            self.spans.received(peer, key, traceparent)
