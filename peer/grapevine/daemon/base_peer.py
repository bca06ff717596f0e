"""The life cycle that all engines share: a peer listens, joins the run, answers requests, publishes statistics, and leaves."""

import asyncio
import json
import math
import socket
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from torch import Tensor

from grapevine.assembly.elasticity import growth_obstacle
from grapevine.assembly.parts import parameter_server_of, without_host_options
from grapevine.balancing.gossip_advice import edge_advice
from grapevine.daemon.control_links import Change, ControlLinks, Progress
from grapevine.daemon.healing import keep_healing
from grapevine.daemon.joining import Joining
from grapevine.daemon.parts import Parts
from grapevine.daemon.slot_offers import NUM_NEW_SLOTS, SlotOffers
from grapevine.daemon.watches.fault_watch import FaultWatch
from grapevine.daemon.watches.health_watch import HealthWatch
from grapevine.daemon.watches.link_watch import LinkWatch
from grapevine.gossip.core.broadcast import Broadcast
from grapevine.gossip.core.coordination import Status
from grapevine.members.anomaly import Anomaly
from grapevine.members.deadlines import PRESETS, start_seconds
from grapevine.members.digest import Digest
from grapevine.members.findings import finding_of, findings
from grapevine.members.health import CheckpointHealth
from grapevine.members.limits import NO_LIMITS, Limits
from grapevine.members.records import Checkpoint, Member, State
from grapevine.members.script_status import ScriptStatus
from grapevine.members.validation import Validation
from grapevine.monitoring.metrics import MeteredPeer, Validates, plug_in_metrics
from grapevine.monitoring.prometheus_metrics import LoopLag, PeerMetrics
from grapevine.monitoring.report.edge_rates import EdgeRates
from grapevine.monitoring.report.figures import Measured, PeerSummary, with_further
from grapevine.monitoring.report.totals import Exchanges, Totals
from grapevine.monitoring.web.cluster_monitor import ClusterMonitor, PeerEnd
from grapevine.options.config import Config, options_of_run
from grapevine.options.run_names import name_of
from grapevine.security.eviction import ALL_PEERS
from grapevine.system.event_loop import Interrupted, unless_stopped
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.version import __version__
from grapevine.training.chunks.accumulator import Samples
from grapevine.transport.base import Identity, Traffic, Transport
from grapevine.transport.records import encode_script
from grapevine.wire.gossip_pb2 import Eviction, Finding, Invitation, Neighbor, StatusReply
from grapevine.wire.gossip_pb2 import State as StateInReply
from grapevine_topology import Schedule
from grapevine_topology.graph import component

if TYPE_CHECKING:
    from grapevine.monitoring.spans import PeerSpans

#: If a peer ended its training after a request to stop, and not because of a limit, its `stop_reason` starts with this text.
STOP_REQUESTED = "asked: "


@dataclass(frozen=True, slots=True)
class BoundPorts:
    """Where a started peer can be reached.

    Attributes:
        metrics_port: The port of the web page and the metrics; -1 without an HTTP server.
    """

    peer: int
    address: str
    metrics_port: int


#: Maps this peer's listening address to the known addresses of all peers. Behind NAT, its own entry differs from the listening address.
AddressBook = Callable[[BoundPorts], Awaitable[Mapping[int, str]]]


class BasePeer(ABC):
    """One peer of a run, from its start to its exit. It also answers the requests of other processes (`PeerService`).

    Args:
        make_transport: Creates the transport. It receives this object during construction, and may use its `peer` and `identity`.
        parts: The components of its algorithm, if it runs one.
        checkpoints: The health of its checkpoints, if it writes any.

    Attributes:
        stop_reason: Why the training ended; "" before its end.
        on_start: Functions to call when the training starts.
    """

    #: Whether the number of peers may vary. If so, an empty slot is not reported as a missing peer.
    is_elastic = False
    #: Whether important messages are also printed, because the user does not see the log.
    prints_notices = False
    #: Whether the training reads the heartbeats of all peers, so that a large cluster must flood them too.
    needs_all_heartbeats = True

    totals: Totals
    exchanges: Exchanges
    joining: Joining

    def __init__(
        self,
        config: Config,
        identity: Identity,
        schedule: Schedule,
        make_transport: Callable[[Self], Transport],
        parts: Parts | None = None,
        spans: PeerSpans | None = None,
        checkpoints: CheckpointHealth | None = None,
    ) -> None:
        self.config = config
        self.identity = identity
        self.schedule = schedule
        self.peer = peer = identity.peer
        self.bound = BoundPorts(peer, "", -1)
        self.stop_reason = ""
        self.on_start: list[Callable[[], object]] = []
        self._loop = asyncio.get_running_loop()
        self._offers = SlotOffers()
        self._is_complete = False  # whether the training has ended because its goal is reached
        self._has_failed = False
        self._fatal: Fatal | None = None
        self._started_at = self._ended_at = math.inf
        self._stop_requested = asyncio.Event()
        self._rival_seen = Change()
        self._background: list[asyncio.Task[None]] = []
        self._trainer_kind = "process" if parts is None else parts.trainer_kind
        self.transport = make_transport(self)
        extra = () if parts is None else plug_in_metrics(parts.algorithm)
        self.metrics = PeerMetrics(name_of(config.run), peer, identity.settings, extra)
        self.monitor = ClusterMonitor(
            *(peer, config, schedule, self._digest, self.links),
            validation=self._validation,
            parts=lambda: self._sharding().parts,
            reason=self._reason,
            problems=lambda: self.health.problems,
            end=self._end_of_training,
            recent_loss=lambda: self.totals.recent_loss,
        )
        self.control = ControlLinks(self, parts, spans)
        self.edge_rates = EdgeRates()
        coordination, note, prints = self.control.coordination, self.monitor.note, self.prints_notices
        self._link_watch = LinkWatch(coordination, self.transport, self.edge_rates, prints=prints)
        self.fault_watch = FaultWatch(
            coordination.members, note, self._keep_checkpoints, self._is_repeating, prints=prints
        )
        self.health: HealthWatch = HealthWatch(peer, config.round_timeout, note, checkpoints, prints=prints)

    def _export(
        self, deadline: Callable[[int], float], fates: Mapping[str, int], validator: Validates | None = None
    ) -> None:
        """Expose this peer's components to the metrics. The arguments are passed to `MeteredPeer`."""
        self.metrics.source = MeteredPeer(
            self.config,
            self.schedule,
            self._trainer_kind,
            self.control.coordination,
            self._broadcast,
            self.totals,
            self.exchanges,
            state=self._shown_state,
            measure=self._measure,
            deadline=deadline,
            transport=self.transport,
            link=self._link_watch.status,
            edge_rates=self.edge_rates,
            fates=fates,
            validator=validator,
            script=self.script_status,
            is_elastic=self.is_elastic,
            problems=self.monitor.problems,
            checkpoint_age=self.health.checkpoint_age,
        )

    @property
    def state(self) -> str:
        """The state of this peer: starting, ready, training, finished, or draining (about to exit)."""
        return self.control.coordination.members.own.state.name.lower()

    @property
    def _broadcast(self) -> Broadcast | None:
        return None if self.control.broadcast_links is None else self.control.broadcast_links.broadcast

    # life cycle

    @abstractmethod
    async def run(self, address_book: AddressBook) -> PeerSummary:
        """Join the run, train until a call of `request_stop`, and leave the run. Raises Fatal."""

    def request_stop(self, reason: str, *, is_complete: bool = False, has_failed: bool = False) -> None:
        """End the training soon, and leave the run.

        Args:
            is_complete: The goal is reached.
            has_failed: The reason is an error.
        """
        self._is_complete |= is_complete
        self._has_failed |= has_failed
        self._stop_requested.set()
        self._end(STOP_REQUESTED + reason)

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        """Publish the statistics of this peer inside a `with` block, and leave the run at its end."""
        control, lag = self.control, LoopLag(self._on_loop_lag)
        lag.start()
        try:
            self.monitor.start(control.coordination)
            self._background += map(asyncio.create_task, (self._link_watch.run(), self.fault_watch.run()))
            self._background.append(asyncio.create_task(self.health.run(self._rounds_to_save)))
            yield
        finally:
            for task in self._background:
                task.cancel()
            control.announce_exit(is_complete=self._is_complete)
            control.close_protocols()
            await self._leave()
            self.monitor.stop()
            lag.stop()

    def _on_loop_lag(self, seconds: float) -> None:
        self.metrics.lag(seconds)
        self.control.loop_lags.append(seconds)

    async def _join(
        self,
        address_book: AddressBook,
        checkpoints: tuple[Checkpoint, ...] = (),
        limits: Limits = NO_LIMITS,
        **fields: object,
    ) -> None:
        """Connect to the other peers, and wait until the training can start or the peer must stop.

        Args:
            checkpoints: The checkpoints from which this peer could resume.
            limits: The options that end its training.
            fields: Other values for its first record.
        """
        try:
            address = await self.transport.start(self.control)
        except OSError as error:
            raise Fatal(ExitCode.PORT, f"peer {self.peer} can't listen: {error.strerror or error}") from None
        self.bound = BoundPorts(self.peer, address, self.bound.metrics_port)
        book, neighbors = await address_book(self.bound), self.control.neighbors
        if self.stop_reason:
            return
        self._background.append(neighbors.start(book))
        address = neighbors.addresses.get(self.peer, address)
        searches = self.joining.rules.searches
        hostname = socket.gethostname() if searches else ""
        own = {"address": address, "hostname": hostname, "start_clock": self.joining.first_model}
        self.control.announce(State.STARTING, checkpoints=checkpoints, limits=limits, **fields, **own)
        self._background += map(asyncio.create_task, (self.joining.keep_introducing(), self._defend_slot()))
        self._background.append(asyncio.create_task(keep_healing(self.control)))
        if searches:
            self._background.append(asyncio.create_task(self.joining.keep_calling_first()))
        if searches or self.config.addresses:  # the peers of `up` all have the same secret
            self._background.append(asyncio.create_task(self.joining.waiting.keep_reporting_strangers()))
        with suppress(Interrupted):
            await unless_stopped(self._stop_requested, self.joining.run())
        if self.peer in self.control.evictions.orders:
            self._raise_fatal()

    def allow_for_loading(self, seconds: float) -> None:
        """Wait longer for the other peers at the start, given how long this one needed to load its model and data."""
        self.joining.timeout = start_seconds(self.config.start_timeout, seconds)

    async def _defend_slot(self) -> None:
        """Whenever another process uses the id of this peer during the training, check which of the two keeps it."""
        try:
            while True:
                await self._rival_seen.next()
                if self.state == "training":
                    await self.joining.resolve_slot_conflict()
        except Fatal as taken:
            self._fail(taken)

    def _announce_training(self) -> None:
        self.control.announce(State.TRAINING, checkpoints=())
        self._started_at = self._loop.time()
        self.monitor.resumed = self.joining.resumed
        self._rival_seen.set()  # the record of an earlier process may have arrived while this peer copied a model

    def _end(self, reason: str) -> None:
        """End the training of this peer."""
        self.stop_reason = self.stop_reason or reason
        self._interrupt()

    def _fail(self, fatal: Fatal) -> None:
        self._fatal = self._fatal or fatal
        self._interrupt()

    @abstractmethod
    def _interrupt(self) -> None:
        """Make the training notice at once that it must end."""

    def _raise_fatal(self) -> None:
        if self._fatal is not None:
            raise self._fatal from None

    async def _leave(self) -> None:
        """Close the links, after the peer has announced its exit."""
        if self.stop_reason:
            # `Transport.stop` waits for the neighbours too, but not as long, because a peer must exit soon after a request to stop.
            with suppress(Interrupted, TimeoutError):
                async with asyncio.timeout(PRESETS[self.config.preset].most):
                    await unless_stopped(self._stop_requested, self.transport.goodbye())
        await self.transport.stop(self.joining.introduce_to)

    # events of the links (`Owner`)

    def on_membership(self) -> None:  # noqa: B027
        """Handle peers that have become reachable or unreachable, or that propose other members for the next all-reduce."""

    def on_broadcast(self) -> None:  # noqa: B027
        """Handle a received frame of the broadcast."""

    def on_rival(self) -> None:
        """Handle a record of another process that uses the id of this peer."""
        self._rival_seen.set()

    def on_evicted(self, fatal: Fatal) -> None:
        """Handle the eviction of this peer, before it closes any connection."""
        self._fail(fatal)
        self._stop_requested.set()

    def on_end_ordered(self) -> None:  # noqa: B027
        """Handle the operator's order to end the run."""

    def on_replaced(self, fatal: Fatal) -> None:
        """Handle the news that most peers are in another run with the same name."""
        if self.state == "training" and not self.stop_reason:
            self._fail(fatal)

    def uses_link(self, peer: int) -> bool:
        """Return whether the link to a peer must stay open, although the schedule may not need it."""
        return False

    # requests of other processes

    @abstractmethod
    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None: ...

    async def answer(self, question: bytes) -> Tensor | None:
        return None

    async def script_weights(self) -> Tensor | None:
        return None

    def script_status(self) -> ScriptStatus | None:
        return None

    def introduce(self, member: Member) -> Sequence[Member]:
        self.control.on_members(member.slot, [member])
        members = self.control.coordination.members
        return [members.own, *(held.member for slot, held in members.held.items() if slot != self.peer)]

    def on_caller(self, member: Member, run: str) -> None:  # noqa: B027
        """Handle a peer that introduces itself. It may belong to another run."""

    def evict(self, order: Eviction) -> str:
        """Carry out the operator's order, unless the run needs that peer. Return why it is refused, or ""."""
        peer, own = order.peer, self.control.coordination
        if peer == ALL_PEERS:
            return self._why_no_end() or self._accept(order)
        others = {j for j in (self.peer, *own.connected()) if j != peer}
        if own.members.get(peer) is None:
            return "it has never joined this run"
        if peer == parameter_server_of(self.config):
            return "it is the parameter server, without which the run can't continue"
        if not others:
            return "it is the only peer; stop it instead"
        is_fixed = own.healer is None and self.control.ring_watch is None
        if is_fixed and component(min(others), others, lambda j: self.schedule.links(own.round, j)) != others:
            return "the topology would be disconnected without it"
        return self._accept(order)

    def _accept(self, order: Eviction) -> str:
        return "" if self.control.evictions.accept(order) else "the order is not signed by the cluster's authority"

    def _why_no_end(self) -> str:
        """Return why the operator can't end the run now, or ""."""
        return "the peers run a script, whose own loop decides when it ends"

    def invitation(self, client: int = 0) -> Invitation:
        """Return what a new peer needs to join: the run's options, the addresses, and the slots that it can take."""
        now, coordination, addresses = self._loop.time(), self.control.coordination, self.control.neighbors.addresses
        num_slots = max(coordination.members.num_slots, 1 + max(self.joining.rules.former, default=0))
        records = [coordination.members.get(slot) for slot in range(num_slots)]
        empty = [slot for slot in coordination.empty_slots(now) if slot not in self.control.evictions.orders]
        new = [*range(num_slots, min(num_slots + NUM_NEW_SLOTS, self.identity.max_peers))]
        preferred = list[int]()
        if self.joining.rules.searches:
            empty, new = self._offers.for_script(empty, new, now)
        else:
            owned = {*coordination.members.held, *self.joining.rules.former}
            preferred = self._offers.for_task(empty, new, owned, client, now)
        options = options_of_run(without_host_options(self.config).model_dump(mode="json", exclude_unset=True))
        if self.config.resume != "auto":  # the new peer's old checkpoints must not undo a new start or a rollback
            options["resume"] = "never"
        return Invitation(
            options=json.dumps(options),
            addresses=[addresses.get(slot, "") for slot in range(num_slots)],
            empty_slots=empty,
            new_slots=new,
            preferred_slots=preferred,
            growth_obstacle=growth_obstacle(self.config, self.schedule),
            release=__version__,
            hostnames=[record.hostname if record else "" for record in records],
            lost_slots=[record.slot for record in records if record and not coordination.is_alive(record.slot)],
            is_joining=self.state == "starting" and not self.joining.rules.begins,
        )

    def status(self) -> StatusReply:
        config = self.config
        return StatusReply(
            num_peers=config.peers,
            num_added=self.control.coordination.members.num_slots - config.peers,
            run=config.run,
            algorithm=config.algorithm,
            topology=config.topology,
            task=config.task,
            state=StateInReply.Value(f"STATE_{self._shown_state().upper()}"),
            fingerprint=self.identity.fingerprint,
            trainer=self._trainer_kind,
            metrics_port=max(self.bound.metrics_port, 0),
            neighbors=self.links(),
            head=parameter_server_of(config),
            process=self.identity.process,
            findings=[Finding(**each._asdict()) for each in findings(self.control.coordination.members)],
            evictions=self.control.evictions.orders.values(),
            gain_reason=self._reason(),
            problems=self.health.problems,
            script=encode_script(self.script_status()),
            **with_further(PeerSummary.shown_in("status", self._measure()), StatusReply.DESCRIPTOR.fields_by_name),
        )

    # status and metrics

    def seconds(self) -> float:
        """Return how many seconds this peer has trained so far."""
        return max(min(self._ended_at, self._loop.time()) - self._started_at, 0.0)

    def checkpoint_seconds(self) -> float:
        """Return how long it usually takes to finish a step and to write a checkpoint."""
        checkpoints = self.health.checkpoints
        return self.totals.typical_round_seconds + (0.0 if checkpoints is None else checkpoints.write_seconds)

    def num_ready(self) -> int:
        """Return how many peers train or are ready to train, including this one."""
        return len(self.control.coordination.ready())

    def _rounds_to_save(self) -> int | None:
        """Return the number of finished rounds, or None while the peer has no new state for a checkpoint."""
        return self.totals.rounds

    def _keep_checkpoints(self, anomaly: Anomaly) -> str:
        return ""

    def _is_repeating(self) -> bool:
        return False

    def _sharding(self) -> Progress:
        return Progress()

    def _validation(self) -> Validation | None:
        return None

    def _end_of_training(self) -> PeerEnd | None:
        if self._fatal is not None:
            return PeerEnd("failed", self._fatal.message)
        if not self.stop_reason:
            return None
        how = "finished" if self._is_complete else "stopped"
        return PeerEnd("failed" if self._has_failed else how, self.stop_reason.removeprefix(STOP_REQUESTED))

    def _digest(self) -> Digest:
        """Return the current statistics of this peer, which it publishes for the web pages of all peers."""
        digest = self.monitor.recent_rounds.digest(self.totals, self.exchanges, self.seconds())
        figures = with_further(PeerSummary.shown_in("state", self._measure()), Digest._fields)
        return digest._replace(
            **figures, script=self.script_status(), links=self._link_watch.published(), problems=self.health.problems
        )

    def summary(self) -> PeerSummary:
        return PeerSummary.of(self._measure())

    @abstractmethod
    def _work(self) -> tuple[Samples, float, float]:
        """Return this peer's sample counts, compute time and idle time, the last two in seconds."""

    def _measure(self) -> Measured:
        links = self.transport.traffic().values()
        return Measured(
            self.peer,
            self.stop_reason,
            self.seconds(),
            self.totals,
            *self._work(),
            bytes_sent=sum(link.bytes_sent for link in links),
            bytes_received=sum(link.bytes_received for link in links),
            samples_of_workers={},
            finding=finding_of(self.control.coordination.members.own),
            screened=self.control.coordination.members.own.screened,
            gain=self._sharding().gain,
        )

    def links(self) -> list[Neighbor]:
        """Return the status of each neighbour and its link. Links outside the topology are included if they are forwarded or missing."""
        neighbors = self.schedule.control_graph(self.control.round).neighbors(self.peer)
        if self.is_elastic:
            neighbors = tuple(j for j in neighbors if self.monitor.membership(j) != Status.ABSENT)
        others = (link.peer for link in self._link_watch.published() if link.route in ("forwarded", "missing"))
        return list(map(self._link, sorted({*neighbors, *others})))

    def _link(self, neighbor: int) -> Neighbor:
        broadcast, traffic = self._broadcast, self.transport.traffic().get(neighbor, Traffic())
        return Neighbor(
            **self._link_watch.status(neighbor)._asdict(),
            address=self.control.neighbors.addresses.get(neighbor, ""),
            state=str(self.control.coordination.status(neighbor)),
            bytes_sent=traffic.bytes_sent,
            bytes_received=traffic.bytes_received,
            missed=self.totals.lost_by_neighbor[neighbor],
            data_plane=traffic.data_plane,
            messages_behind=None if broadcast is None else broadcast.messages_behind(neighbor),
        )

    def _reason(self) -> str:
        return self._sharding().limit()[1] or self.edge_advice()

    def edge_advice(self) -> str:
        """Return a message about this peer's slowest gossip edge, or "" if it costs little."""
        return edge_advice(edge, self.config.model_dump()) if (edge := self.totals.slow_edge(self.peer)) else ""

    def _shown_state(self) -> str:
        return "resting" if self.state == "training" and self.monitor.rests(self.peer) else self.state
