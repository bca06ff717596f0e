"""Keeps the links of a peer, and passes their events to the control protocol (`Coordination`), the log, the metrics and the web page.

All methods run on the event loop and return at once."""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from grapevine.daemon.evictions import PREFIX as OF_EVICTION
from grapevine.daemon.evictions import Evictions
from grapevine.daemon.neighbors import Neighbors
from grapevine.daemon.parts import Parts
from grapevine.daemon.run_id_links import PREFIX as OF_RUN_ID
from grapevine.daemon.run_id_links import RunIdLinks
from grapevine.daemon.watches.ring_watch import PREFIX as OF_RING_WATCH
from grapevine.daemon.watches.ring_watch import RingWatch
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.core.broadcast import BroadcastLinks, decode, encode
from grapevine.gossip.core.coordination import MAY_END_ROUND, Coordination, Status
from grapevine.gossip.round_closing.policies import make_closing
from grapevine.members.records import Closed, Member, NewRecord, State, Tally
from grapevine.members.run_id import OTHER_RUN, REMEDY
from grapevine.monitoring.prometheus_metrics import PeerMetrics
from grapevine.monitoring.web.cluster_monitor import ClusterMonitor
from grapevine.options.config import Config
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.transport.base import RELEASED, REPLACED, ExchangeKey, Identity, LossReason, Transport
from grapevine_topology import Schedule

if TYPE_CHECKING:
    from grapevine.monitoring.spans import PeerSpans

log = logging.getLogger("grapevine.conversation")

#: The usual lag of the event loop is the mean of this many samples.
LOOP_LAGS: Final = 16


class RefusedLink(NamedTuple):
    """A connection that either peer refused: the fields of `handshake.Refusal`, and the time on the event loop's clock."""

    field: str
    message: str
    time: float


class Progress(NamedTuple):
    """The state of sharding, for the status and the metrics.

    Attributes:
        parts: Each peer's shard of a batch.
        gain: The speedup over a single machine.
        limit: The bottleneck that limits the speedup.
    """

    steps: int = 0
    parts: Mapping[int, float] = MappingProxyType({})
    gain: float = 0.0
    limit: Callable[[], tuple[str, str]] = lambda: ("", "")


class Handlers(NamedTuple):
    """The functions that pass the events of the links to a protocol.

    Attributes:
        receive: Takes the sender and a message with its prefix. Returns why the link must be closed, or "".
        close: Called when this peer exits.
    """

    receive: Callable[[int, bytes], str]
    link_up: Callable[[int], object] = lambda peer: None
    link_down: Callable[[int], object] = lambda peer: None
    close: Callable[[], object] = lambda: None


class Change(asyncio.Event):
    """An event after which waiting tasks check their conditions again."""

    async def next(self, seconds: float = math.inf) -> None:
        """Wait until the event is set again, but at most this many seconds."""
        self.clear()
        timer = asyncio.get_running_loop().call_later(seconds, self.set) if seconds < math.inf else None
        try:
            await self.wait()
        finally:
            if timer is not None:
                timer.cancel()


class Owner(Protocol):
    """What `ControlLinks` needs from its peer. `BasePeer` documents the members."""

    config: Config
    identity: Identity
    schedule: Schedule
    transport: Transport
    metrics: PeerMetrics
    monitor: ClusterMonitor
    prints_notices: bool
    needs_all_heartbeats: bool

    def on_membership(self) -> None: ...

    def on_broadcast(self) -> None: ...

    def on_rival(self) -> None: ...

    def on_evicted(self, fatal: Fatal) -> None: ...

    def on_end_ordered(self) -> None: ...

    def on_replaced(self, fatal: Fatal) -> None: ...

    def uses_link(self, peer: int) -> bool: ...


class ControlLinks:
    """Dispatches the transport's events to the protocols, the log and the metrics. Implements `Listener`.

    Args:
        parts: The components of the peer's algorithm, or None if it runs none.

    Attributes:
        state_changed: Is set after a message, a new or lost link, a finished batch, or a request to stop.
        view_changed: Is set after a change of the records or links, which may change the graph.
        refusals: The latest refused connection to each peer without a link.
        broadcast_links: The broadcast protocol, if the algorithm uses it.
        loop_lags: By how many seconds the event loop was recently late.
    """

    def __init__(self, owner: Owner, parts: Parts | None, spans: PeerSpans | None) -> None:
        algorithm, loop = None if parts is None else parts.algorithm, asyncio.get_running_loop()
        config, transport = owner.config, owner.transport
        self.peer = owner.identity.peer
        self.transport, self.prints_notices = transport, owner.prints_notices
        self.spans = spans
        self.state_changed, self.view_changed = Change(), Change()
        self.refusals: dict[int, RefusedLink] = {}
        self.loop_lags = deque([0.0], LOOP_LAGS)
        self._protocols: dict[bytes, Handlers] = {}
        self.broadcast_links: BroadcastLinks | None = None
        if algorithm is not None and algorithm.broadcast is not None:
            links = self.broadcast_links = BroadcastLinks(
                algorithm.broadcast, lambda peer, frame: transport.send(peer, encode(frame)), loop.time, loop.call_at
            )
            self.register(b"", Handlers(partial(self._receive_broadcast, links), links.link_up, links.link_down))
        self.ring_watch: RingWatch | None = None
        if isinstance(algorithm, RingAlgorithm):
            options = config.model_dump()
            self.ring_watch = RingWatch(transport, options, prints=owner.prints_notices, is_iid=config.is_iid)
            self.register(OF_RING_WATCH, Handlers(self.ring_watch.receive))
        self.coordination = Coordination(
            self.peer,
            owner.schedule,
            make_closing("none") if parts is None else parts.closing,
            transport,
            payload_means_closed=algorithm is not None and algorithm.sends_after_close,
            round_timeout=config.round_timeout,
            idle=() if algorithm is None else algorithm.idle_peers,
            process=owner.identity.process,
            on_view_change=self.view_changed.set,
            wake_at=self._send_records_at,
            needs_all_heartbeats=owner.needs_all_heartbeats,
            call_later=loop.call_later,
        )
        self.neighbors = Neighbors(self.coordination, transport, owner.metrics, owner.uses_link)
        self.evictions = Evictions(
            transport, self.coordination.members, self.on_members, owner.on_evicted, owner.on_end_ordered
        )
        self.register(OF_EVICTION, Handlers(lambda _, data: self.evictions.receive(data)))
        self._run_id_links = RunIdLinks(transport, owner.identity.run_id)
        self.register(OF_RUN_ID, Handlers(self._run_id_links.receive))
        self._records_timer: asyncio.TimerHandle | None = None
        self._owner, self._algorithm, self._metrics, self._monitor = owner, algorithm, owner.metrics, owner.monitor
        self._is_leaving = False
        self._seen: set[int] = set()  # peers that had a link, or whose missing link was logged
        self._now = loop.time

    @property
    def round(self) -> int:
        return self.coordination.round

    @round.setter
    def round(self, round: int) -> None:
        self.coordination.round = round

    def register(self, prefix: bytes, handlers: Handlers) -> None:
        """Pass the link events and the messages that start with `prefix` to a protocol. The longest matching prefix wins.

        A prefix has one protocol. The broadcast and loader sharding both use the empty one, so they exclude each other."""
        self._protocols[prefix] = handlers

    def close_protocols(self) -> None:
        for protocol in self._protocols.values():
            protocol.close()

    def is_cut_off(self, local: Iterable[int] = ()) -> bool:
        """Return whether this peer has lost other peers, and reaches none but the `local` ones of its own process."""
        others = self.coordination.members.held.keys() - {self.peer, *local}
        statuses = {self.coordination.status(slot) for slot in others}
        return Status.SUSPECT in statuses and Status.ALIVE not in statuses

    def replaced(self) -> Fatal | None:
        """Return an error if a majority of the first peers is in another run. Fewer may be sleepers, which must not end this one."""
        identity, is_alive = self._owner.identity, self.coordination.is_alive
        refused = (j for j, each in self.refusals.items() if each.field == OTHER_RUN)
        others = [j for j in refused if j < identity.num_peers and j != self.peer and not is_alive(j)]
        if not identity.run_id.tokens or 2 * len(others) <= identity.num_peers:
            return None
        why = f"peer {min(others)} is now in another run with the same name, so this peer stays out"
        return Fatal(ExitCode.REFUSED, f"peer {self.peer}: {why}; to join that run, restart this peer {REMEDY}")

    def required_role(self, peer: int) -> str:
        """Return the role that makes `peer` indispensable, such as the parameter server, or "" if training can continue without it."""
        return "" if self._algorithm is None else self._algorithm.required_role(peer)

    # the state of this peer

    def announce(self, state: State, **changes: Any) -> None:
        """Publish a new state of this peer.

        Args:
            changes: New values of other fields in its record.
        """
        self.coordination.announce(state, self._now(), token=self._owner.identity.run_id.token, **changes)
        self._membership_changed()
        self.state_changed.set()

    def publish_loop(self, **changes: Any) -> None:
        """Publish new values of fields in the `LoopProgress` of this peer."""
        self.coordination.publish_loop(self.coordination.members.own.loop._replace(**changes), self._now())

    def announce_exit(self, *, is_complete: bool = False) -> None:
        """Publish that this peer is about to exit. It closes its links itself, so their end is no longer logged as a failure."""
        self.announce(State.DRAINING, is_complete=is_complete)
        self._is_leaving = True
        self.evictions.close()
        self.coordination.dissemination.stop_delaying()
        if self._records_timer is not None:
            self._records_timer.cancel()

    def _send_records_at(self, when: float) -> None:
        wake = self.coordination.dissemination.wake
        self._records_timer = asyncio.get_running_loop().call_at(when, lambda: wake(max(when, self._now())))

    def claim_slot(self) -> None:
        """Take over the id of this peer from another process. Call this only after that process has ended."""
        self.coordination.claim_slot(self._now())
        self.state_changed.set()

    def report_loss(self, peer: int, reason: str, *, is_new_suspect: bool) -> None:
        """Log a failed exchange if this peer has stopped waiting for the neighbour, or has never had a link to it."""
        if is_new_suspect:
            role = self.required_role(peer)
            effect = f"can't continue without {role}" if role else f"continues without peer {peer}"
            fields = event("neighbor-silent", neighbor=peer, round=self.round)
            log.warning("peer %d %s, which does not respond", self.peer, effect, extra=fields)
        elif reason == LossReason.LINK_DOWN and peer not in self._seen:
            self._seen.add(peer)
            log.warning("peer %d has no link to peer %d", self.peer, peer, extra=event("no-link", neighbor=peer))

    def _membership_changed(self) -> None:
        self._owner.on_membership()
        if not self._is_leaving:
            self.neighbors.update()

    # events of the transport (`Listener`)

    def on_closed(self, peer: int, closed: Closed) -> None:
        kind = self.coordination.receive_closed(peer, closed, time.monotonic())  # the clock of the rounds
        self._metrics.closed_message(kind)
        if kind in MAY_END_ROUND:
            self.state_changed.set()

    def on_tally(self, peer: int, tally: Tally) -> None:
        self.coordination.on_tally(peer, tally)

    def on_members(self, peer: int, members: Sequence[Member]) -> None:
        changes = self.coordination.receive_members(peer, [*filter(self.evictions.admits, members)], self._now())
        urgent = [change for change in changes if change.is_urgent]
        for change in urgent:
            self._log_change(peer, change)
        if urgent:
            self._membership_changed()
        self._monitor.changed(changes)
        self.neighbors.add_addresses({after.slot: after.address for _, after in changes})
        is_claimed = self.coordination.members.rival is not None
        if is_claimed:
            self._owner.on_rival()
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
            log.warning("peer %d: peer %d rejoined after a restart", self.peer, slot, extra=back)
            self._monitor.restarted(slot)

    def on_link_up(self, peer: int, process: int) -> None:
        was_missing = peer in self._seen  # otherwise this is the first link to that peer
        self._seen.add(peer)
        self.refusals.pop(peer, None)
        self._run_id_links.link_up(peer)
        self.evictions.link_up(peer)  # before the records, which depend on the orders
        if self.coordination.link_up(peer, process, self._now()) and was_missing:
            log.warning("peer %d has a link to peer %d again", self.peer, peer, extra=event("link-back", neighbor=peer))
        for protocol in self._protocols.values():
            protocol.link_up(peer)
        self._membership_changed()
        self.state_changed.set()

    def on_link_down(self, peer: int, reason: str) -> None:
        for protocol in self._protocols.values():
            protocol.link_down(peer)
        if reason == RELEASED:
            self._seen.discard(peer)
            self.coordination.link_down(peer, self._now(), is_released=True)
            self._membership_changed()
        elif not self._is_leaving:
            # If the peer has left or was silent before, the log already contains a message about it. So this one is less important.
            is_news = self.coordination.link_down(peer, self._now()) and reason != REPLACED
            level = logging.WARNING if is_news else logging.INFO
            if reason == REPLACED:
                self._seen.discard(peer)
            lost = event("link-lost", neighbor=peer, reason=reason)
            name = self.required_role(peer) or f"peer {peer}"
            log.log(level, "peer %d lost its link to %s: %s", self.peer, name, reason, extra=lost)
            if self.broadcast_links is not None and not self.broadcast_links.broadcast.links:
                alone = "peer %d trains alone until it can reach a neighbour again"
                log.log(level, alone, self.peer, extra=event("alone"))
            self._membership_changed()
        self.state_changed.set()

    def on_message(self, peer: int, data: bytes) -> str:
        prefix = max(filter(data.startswith, self._protocols), key=len, default=None)
        return "it sent an unexpected message" if prefix is None else self._protocols[prefix].receive(peer, data)

    def _receive_broadcast(self, links: BroadcastLinks, peer: int, data: bytes) -> str:
        fault = links.receive(peer, decode(data))
        self._owner.on_broadcast()
        return fault

    def on_refused(self, peer: int | None, field: str, message: str) -> None:
        self._metrics.refused(field)
        self._monitor.refused(message)
        # A process of another run can have the id of a linked peer.
        if peer is not None and not (field == OTHER_RUN and peer in self.transport.linked()):
            before = self.refusals.get(peer)
            if before is None or before.field != field:
                refused = event("refused", neighbor=peer, reason=message)
                # Scripts show only errors, and a peer with another version or a revoked certificate may not report the cause itself.
                level = logging.ERROR if field in ("protocol", "revoked") else logging.WARNING
                log.log(level, "peer %d has no link to peer %d: %s", self.peer, peer, message, extra=refused)
            self.refusals[peer] = RefusedLink(field, message, self._now())
            if field == "evicted":
                self.evictions.fetch(peer, self.neighbors.addresses.get(peer, ""))
            elif field == OTHER_RUN and (fatal := self.replaced()) is not None:
                self._owner.on_replaced(fatal)
        self.state_changed.set()

    def on_dropped(self, peer: int | None, reason: str) -> None:
        self._metrics.dropped(reason)

    def on_first_frame(self, peer: int, round: int) -> None:
        kind = self.coordination.receive_payload(peer, round, time.monotonic())
        if kind is not None:
            self._metrics.closed_message(kind)
        if kind is not None or peer in self.coordination.requests or self.coordination.is_open:
            self.state_changed.set()

    def on_trace(self, peer: int, key: ExchangeKey, traceparent: str) -> None:
        if self.spans is not None:
            self.spans.received(peer, key, traceparent)
