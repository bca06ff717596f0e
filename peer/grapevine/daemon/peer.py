"""Runs one peer from its start to its exit: it builds its parts, joins the run, trains, and leaves."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Final

from torch import Tensor

from grapevine.assembly.parts import make_round_settings, max_rounds, parameter_server_of
from grapevine.daemon.checkpointing import Checkpointing
from grapevine.daemon.control_links import Change, ControlLinks
from grapevine.daemon.evaluation import Evaluation
from grapevine.daemon.joining import Joining
from grapevine.daemon.loop_link import LoopLink
from grapevine.daemon.metrics import MeteredPeer
from grapevine.daemon.peer_parts import Parts, assemble
from grapevine.daemon.prometheus_metrics import LoopLag, PeerMetrics
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.script_watch import is_cut_off
from grapevine.daemon.snapshots import Snapshots
from grapevine.daemon.task_steps import TaskSteps
from grapevine.daemon.tracing import open_tracing
from grapevine.gossip.algorithm import RoundBroken
from grapevine.gossip.coordination import Status
from grapevine.gossip.host import Stopped
from grapevine.gossip.outliers import CORRUPT, OUTLIER
from grapevine.gossip.round import RoundReport
from grapevine.members.deadlines import PRESETS
from grapevine.members.digest import Digest
from grapevine.members.records import Member, State
from grapevine.members.script_status import ScriptStatus
from grapevine.options.config import SCRIPT, Config, options_of_run
from grapevine.report.figures import Measured, PeerSummary, with_further
from grapevine.security.keyring import is_local
from grapevine.system.event_loop import Interrupted, unless_stopped
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.training.accumulator import NONFINITE_LIMIT, Verdict
from grapevine.training.gradient_process import GradientWorkerDied, GradientWorkerFailed
from grapevine.training.task import Task
from grapevine.training.trainer import ChunkEvent
from grapevine.transport.base import ExchangeKey, Traffic, Transport
from grapevine.transport.records import encode_script
from grapevine.web.cluster_monitor import ClusterMonitor, PeerEnd
from grapevine.wire.gossip_pb2 import Invitation, Neighbor, StatusReply
from grapevine.wire.gossip_pb2 import State as StateInReply

log = logging.getLogger("grapevine.peer")

#: A machine that has got an invitation takes its slot within so many seconds.
OFFER_SECONDS: Final = 30.0


#: If a peer ended its training after a request to stop, and not because of a limit, its `stop_reason` starts with this text.
STOP_REQUESTED = "asked: "
#: How long the current round may continue after a request to stop, so that the last checkpoint contains it.
LAST_ROUND_SECONDS = 2.0
#: How long the trainer may need to finish its chunk at the end of the training. After that, the peer no longer waits for its thread.
TRAINER_SECONDS = 10.0
#: A number that is greater than that of any round. If each peer numbers its own rounds, a neighbour may be many rounds ahead.
AFTER_ALL_ROUNDS = 1 << 62
#: If the link to a peer is lost, how long to wait for the record in which that peer announces its exit.
GOODBYE_SECONDS = 2.0
#: After its time limit, a peer with an old model waits so long until the others end the training, because their clocks differ.
OLD_MODEL_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class BoundPorts:
    """Where a started peer can be reached. metrics_port: the port of the web page and the metrics; -1 without an HTTP server."""

    peer: int
    address: str
    metrics_port: int


#: Takes the address on which this peer listens, and returns the known addresses of all peers. Behind NAT, that of this peer differs.
AddressBook = Callable[[BoundPorts], Awaitable[Mapping[int, str]]]
#: A function that builds the parts of a peer. Its last argument is a function that the trainer calls after each chunk.
MakeParts = Callable[[Config, int, Callable[[ChunkEvent], None]], Parts]


class Peer:
    """One peer of a run, from its start to its exit. It also answers the requests of other processes (`PeerService`).

    make_transport: may use `peer` and `parts` of its argument.
    begins: whether this peer may start a new run together with others. Otherwise it waits for peers that already train.
    stop_reason: why the training ended; "" before its end. has_reached_limit: whether a limit for rounds, samples or seconds has ended it.
    on_start: functions to call when the training starts. on_training_caller: gets the address and the run of each training peer
    that introduces itself. script_status: returns the status of its script, or None with a task.
    newer_peer: after the training, the peer with the newest model if this one has missed steps, for instance because it rested."""

    def __init__(
        self,
        config: Config,
        peer: int,
        make_transport: Callable[[Peer], Transport],
        make_parts: MakeParts = assemble,
        *,
        begins: bool = True,
    ) -> None:
        self.config = config
        self.peer = peer
        self.bound = BoundPorts(peer, "", -1)
        self.stop_reason = ""
        self.has_reached_limit = False
        self.on_start: list[Callable[[], object]] = []
        self.on_training_caller: Callable[[str, str], object] = lambda address, run: None
        self.newer_peer: int | None = None
        self.script_status: Callable[[], ScriptStatus | None] = lambda: None
        self._loop = asyncio.get_running_loop()
        self._offered: dict[int, float] = {}  # slots that a machine is about to take, and until when
        self._is_complete = False  # whether the training has ended because its goal is reached
        self._has_failed = False
        self._fatal: Fatal | None = None
        self._started_at = self._ended_at = math.inf
        self._trainer_stopped = False
        self._fates: Counter[str] = Counter()  # chunks by what happened to them; only the trainer's thread writes it
        self._stop_requested = asyncio.Event()
        self._rival_seen = Change()
        self._time_limit: asyncio.TimerHandle | None = None
        self._last_round: asyncio.TimerHandle | None = None  # cancels the current round after a request to stop

        with ExitStack() as after_error:  # then the caller has no object that it could close
            self.parts = make_parts(config, peer, self._on_trainer_event)  # first, because it may fork
            after_error.callback(self.parts.trainer.stop, TRAINER_SECONDS)
            self._checkpoints = Checkpointing(config, peer, self.parts.fingerprint)
            after_error.callback(self._checkpoints.close)
            self._spans = open_tracing(config, peer)
            if self._spans is not None:
                after_error.callback(self._spans.shut_down)
            self._build(make_transport, begins=begins)
            after_error.pop_all()

    def _build(self, make_transport: Callable[[Peer], Transport], *, begins: bool) -> None:
        """Create the objects that hold no process, thread or lock before the peer runs."""
        config, peer, parts = self.config, self.peer, self.parts
        self.transport = make_transport(self)
        self.metrics = PeerMetrics(config.run, peer, parts.identity.settings)
        self.monitor = ClusterMonitor(peer, config, parts.schedule, self._digest, self.links)
        self.control = control = ControlLinks(
            config,
            parts,
            self.transport,
            self.metrics,
            self.monitor,
            self._spans,
            on_membership=lambda: self.runner.update_view(),
            on_rival=self._rival_seen.set,
            on_broadcast=lambda: self.runner.free_memory(),
        )
        self.runner: RoundRunner = RoundRunner(
            parts, control, make_round_settings(config), lambda action: self.snapshots.catch_up(action)
        )
        self.snapshots: Snapshots = Snapshots(config, parts, control, self.runner, self.seconds)
        self._joining = Joining(config, parts, control, self._checkpoints, self.snapshots, begins=begins)
        self._task_steps: TaskSteps | None = None
        if parts.algorithm.shares_batches and parts.task is not None:
            self._task_steps = self.runner.task_steps = TaskSteps(
                control,
                self.runner,
                self.snapshots,
                self.transport,
                has_common_data=not parts.algorithm.state.different_data,
                min_samples=parts.min_samples,
                is_local=is_local(config.listen) and parts.scenario.network is None,
            )
        self._evaluation = Evaluation(parts.task, config, self.runner.snapshot)
        self._export()

    def _export(self) -> None:
        """Let the web page and the metrics read the parts of this peer."""
        self.monitor.parts, self.monitor.end = self._parts_of_batch, self._end_of_training
        self.monitor.reason, self.monitor.evaluation = self._reason, self._evaluation.latest
        self.metrics.source = MeteredPeer(
            self.config,
            self.parts.schedule,
            self.parts.trainer_kind,
            self.control.coordination,
            self.parts.algorithm.broadcast,
            self.runner.totals,
            self.runner.exchanges,
            state=self._shown_state,
            measure=self._measure,
            deadline=self.runner.host.deadline_seconds,
            transport=self.transport,
            fates=self._fates,
            evaluation=self._evaluation if self.config.metrics_eval_every else None,
            figures=PeerSummary,
            script=lambda: self.script_status(),
        )

    @property
    def state(self) -> str:
        """The state of this peer: starting, ready, training, finished, or draining (about to exit)."""
        return self.control.coordination.members.own.state.name.lower()

    @property
    def resumed(self) -> str:
        """The round and the model with which this process continued; "" for a new run."""
        return self._joining.resumed

    @property
    def task(self) -> Task:
        assert self.parts.task is not None, "the training loop is a script of the user, without a task"
        return self.parts.task

    # from the start to the exit

    async def run(self, address_book: AddressBook, *, linger: bool = False) -> PeerSummary:
        """Join the run, train until a limit or a call of `request_stop`, and leave the run. Raises Fatal.

        linger: whether the peer stays reachable after its last round until `request_stop`, so that others can fetch the final model."""
        control, lag = self.control, LoopLag(self.metrics.lag)
        background: list[asyncio.Task[None]] = []
        lag.start()
        try:
            self.monitor.start(control.coordination)
            await self._evaluation.prepare()
            await self._listen(address_book)
            if not self.stop_reason:
                background += map(asyncio.create_task, (self._joining.keep_introducing(), self._defend_slot()))
                if self.config.task == SCRIPT:
                    background.append(asyncio.create_task(self._joining.keep_calling_first()))
                with suppress(Interrupted):
                    await unless_stopped(self._stop_requested, self._joining.run())
            if not self.stop_reason:
                await self._train()
            if self._task_steps is not None and self.has_reached_limit:
                with suppress(Interrupted):
                    await unless_stopped(self._stop_requested, self._task_steps.finish())
            if linger and not self._stop_requested.is_set():
                last = control.round + 1 if self.parts.algorithm.has_rounds else AFTER_ALL_ROUNDS
                # Neighbours that still want to exchange vectors get a refusal at once. Otherwise they would wait until their deadlines.
                self.transport.advance(ExchangeKey(last, 0))
                control.announce(State.FINISHED)
                await self._stop_requested.wait()
        finally:
            for task in background:
                task.cancel()
            await self._leave()
            lag.stop()
        return self.summary()

    def request_stop(self, reason: str, *, is_complete: bool = False, has_failed: bool = False) -> None:
        """End the training soon, and leave the run. is_complete: the goal is reached. has_failed: the reason is an error."""
        self._is_complete |= is_complete
        self._has_failed |= has_failed
        self._stop_requested.set()
        self._end(STOP_REQUESTED + reason)

    async def _listen(self, address_book: AddressBook) -> None:
        """Accept connections, get the addresses of the other peers, and begin to connect to the neighbours."""
        try:
            address = await self.transport.start(self.control)
        except OSError as error:
            raise Fatal(ExitCode.PORT, f"peer {self.peer} can't listen: {error.strerror or error}") from None
        self.bound = BoundPorts(self.peer, address, self.bound.metrics_port)
        book, neighbors = await address_book(self.bound), self.control.neighbors
        if not self.stop_reason:
            neighbors.add_addresses(book)
            neighbors.connect(0)
            address = neighbors.addresses.get(self.peer, address)
            machine = socket.gethostname() if self.config.task == SCRIPT else ""
            self.control.announce(State.STARTING, address=address, machine=machine, checkpoints=self._checkpoints.found)

    async def _defend_slot(self) -> None:
        """Whenever another process uses the id of this peer during the training, check which of the two keeps it."""
        try:
            while True:
                await self._rival_seen.next()
                if self.state == "training":
                    await self._joining.resolve_slot_conflict()
        except Fatal as taken:
            self._fail(taken)

    async def _train(self) -> None:
        control, trainer, task_steps = self.control, self.parts.trainer, self._task_steps
        self._checkpoints.begin(self.parts.algorithm.state.samples_clock, is_late=self._joining.is_late)
        control.announce(State.TRAINING, checkpoints=())
        self._started_at = self._loop.time()
        self.runner.host.origin = time.monotonic()
        trainer.begin()
        for begin in self.on_start:
            begin()
        trainer.start()
        self._evaluation.start()
        if self.config.max_seconds is not None:
            seconds = max(self.config.max_seconds - self.snapshots.seconds_before, 0.0)
            self._time_limit = self._loop.call_later(seconds, self._reach_time_limit)
        try:
            if task_steps is not None:
                await task_steps.begin(len(control.coordination.ready()), is_late=self._joining.is_late)
            await self._run_rounds()
            self._raise_fatal()
        except Stopped:
            self._raise_fatal()
            if task_steps is not None and task_steps.has_ended:
                self._reach_limit("the training is complete")
        except RoundBroken as broken:
            self._raise_fatal()
            if await self._has_left_in_order(broken.peer):
                self._end(f"peer {broken.peer} left, and {self.config.algorithm} needs {broken.needs}")
            else:
                raise Fatal(ExitCode.LOST, broken.sentence(self.config.algorithm)) from None
        finally:
            self.runner.host.exchanger.cancel_all()  # requests for the next round
            self.snapshots.end()
            self._ended_at = self._loop.time()
            if task_steps is not None:
                self.newer_peer = task_steps.newer_peer()
            for running in (self._time_limit, self._last_round):
                if running is not None:
                    running.cancel()
            await self._stop_trainer()
            # The trainer has computed the gradients of these samples, but no finished round contains them. Count them as abandoned.
            trainer.revoke(trainer.samples.applied - self.runner.totals.samples)

    async def _run_rounds(self) -> None:
        control, limit = self.control, max_rounds(self.config, self.peer)
        self._check_samples()  # a checkpoint may have reached this limit already
        while (limit is None or control.round < limit) and not self.stop_reason:
            control.neighbors.connect(control.round)
            report = await self.runner.run_round()
            if report is None:
                continue
            if self.parts.algorithm.shares_batches:  # a step has no exchanges that could be dropped
                self.runner.totals.count_alone(is_cut_off(control))
            self.metrics.round(report)
            self.monitor.round(report)
            self._log_refused(report)
            if self._task_steps is not None:
                await self._task_steps.round_ended()
            self._check_samples()
            is_last = control.round == limit or bool(self.stop_reason)
            await self.snapshots.between_rounds(self._checkpoints, is_last=is_last)
            await self.snapshots.copy_if_behind()
        if control.round == limit:
            self._reach_limit(f"{control.round} rounds are done")

    def _log_refused(self, report: RoundReport) -> None:
        """Log the vectors that have arrived from neighbours in this round, but were not used because they were damaged or too different."""
        for neighbor, reason in report.lost.items():
            if why := _REFUSED.get(reason):
                refused = event("vector-refused", neighbor=neighbor, round=report.round, reason=reason)
                log.warning("peer %d did not mix with peer %d: %s", self.peer, neighbor, why, extra=refused)

    def _raise_fatal(self) -> None:
        if self._fatal is not None:
            raise self._fatal from None

    async def _has_left_in_order(self, lost: int) -> bool:
        """Return whether a lost peer announces its exit within GOODBYE_SECONDS, or this peer itself has to stop."""
        until = self._loop.time() + GOODBYE_SECONDS
        while not (self.control.coordination.members.has_left(lost) or self.stop_reason):
            if self._loop.time() >= until:
                return False
            await self.control.state_changed.next(until - self._loop.time())
        return True

    def _check_samples(self) -> None:
        if self.parts.algorithm.state.samples_clock >= (self.config.max_samples or math.inf):
            self._reach_limit(f"{self.config.max_samples:,} samples are done")

    def _reach_time_limit(self) -> None:
        """End the training. A peer with an old model only ends its own part, because all peers get the model of the one that ends it."""
        steps, reason = self._task_steps, f"{self.config.max_seconds:g} s are over"
        if steps is not None and steps.is_behind and steps.newer_peer() is not None:
            self._time_limit = self._loop.call_later(OLD_MODEL_SECONDS, self._end_with_old_model, reason)
        else:
            self._reach_limit(reason)

    def _end_with_old_model(self, reason: str) -> None:
        """End the training of this peer, unless another one has ended it for all. Then this one gets the final model first."""
        if (steps := self._task_steps) is not None and not steps.is_ending:
            self._end(reason)

    def _reach_limit(self, reason: str) -> None:
        self.has_reached_limit = True
        self._end(reason)

    def _end(self, reason: str) -> None:
        """End the training of this peer. If it writes checkpoints, the first call lets the current round continue for at most
        LAST_ROUND_SECONDS. A second call cancels the round at once."""
        self.stop_reason = self.stop_reason or reason
        if self._checkpoints.are_written and self.state == "training" and self._last_round is None:
            self._last_round = self._loop.call_later(LAST_ROUND_SECONDS, self.runner.request_stop)
        else:
            self.runner.request_stop()

    async def _leave(self) -> None:
        control, transport = self.control, self.transport
        control.announce_exit()
        for protocol in (control.stepping, control.calling):
            if protocol is not None:
                protocol.close()
        await self._stop_trainer()
        if self.stop_reason:
            # `Transport.stop` waits for the neighbours too, but not as long, because a peer must exit soon after a request to stop.
            with suppress(Interrupted, TimeoutError):
                async with asyncio.timeout(PRESETS[self.config.preset].most):
                    await unless_stopped(self._stop_requested, transport.goodbye())
        await transport.stop()
        await self._checkpoints.finish()
        self._checkpoints.close()
        self.monitor.stop()
        self.runner.close()

    async def close(self) -> None:
        """Export the last spans, stop the trainer and unlock the checkpoints, also if the peer has never run."""
        if self._spans is not None:
            await self._spans.close()
        await self._stop_trainer()
        self._checkpoints.close()

    async def _stop_trainer(self) -> None:
        """Stop the trainer and the evaluations of the model. Do nothing if they were stopped before."""
        if self._trainer_stopped:
            return
        self._trainer_stopped = True
        await self._evaluation.stop()
        if not await self._loop.run_in_executor(None, self.parts.trainer.stop, TRAINER_SECONDS):
            stuck = event("trainer-stuck", seconds=TRAINER_SECONDS)
            log.error("peer %d: the trainer did not stop within %g s", self.peer, TRAINER_SECONDS, extra=stuck)

    # events of the trainer

    def _on_trainer_event(self, event: ChunkEvent) -> None:
        """Handle the end of a chunk, on the thread of the trainer. Wake the event loop only if the chunk can end a round, or has failed."""
        if self._spans is not None:
            self._spans.chunk(event)
        if event.verdict is not None:
            carried = event.staleness and event.verdict is Verdict.COUNTED
            self._fates["carried" if carried else _FATES[event.verdict]] += 1
        drains = self.config.in_flight == "drain"
        if event.quota_done or drains or event.verdict is not Verdict.COUNTED:
            self._loop.call_soon_threadsafe(self._on_chunk, event)

    def _on_chunk(self, event: ChunkEvent) -> None:
        error, name = event.error, f"peer {self.peer}"
        if isinstance(error, GradientWorkerDied):
            self._fail(Fatal(ExitCode.LOST, f"{name}: the process of its trainer {error}"))
        elif error is not None:
            kind = "" if isinstance(error, GradientWorkerFailed) else f"{type(error).__name__}: "
            self._fail(Fatal(ExitCode.TASK, f"{name}: the task failed: {kind}{error}"))
        elif event.nonfinite_in_a_row >= NONFINITE_LIMIT:
            why = f"{event.nonfinite_in_a_row} chunks in a row had NaN or infinite gradients"
            self._fail(Fatal(ExitCode.NONFINITE, f"{name}: {why}; lower --lr or look at the data"))
        self.control.state_changed.set()

    def _fail(self, fatal: Fatal) -> None:
        self._fatal = self._fatal or fatal
        self.runner.request_stop()

    # status and metrics

    def seconds(self) -> float:
        """Return how many seconds this peer has trained so far."""
        return max(min(self._ended_at, self._loop.time()) - self._started_at, 0.0)

    def num_ready(self) -> int:
        """Return how many peers train or are ready to train, including this one."""
        return len(self.control.coordination.ready())

    def final_model(self) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Return (the parameters [d], the integer buffers by name) of the trained model. Call this after the end of the training."""
        return self.runner.master.params, self.parts.integers

    async def snapshot(self) -> tuple[int, Tensor]:
        return await self.runner.snapshot()

    def introduce(self, member: Member) -> Sequence[Member]:
        self.control.on_members(member.slot, [member])
        members = self.control.coordination.members
        return [members.own, *(held.member for slot, held in members.held.items() if slot != self.peer)]

    def on_caller(self, member: Member, run: str) -> None:
        if member.state is State.TRAINING:
            self.on_training_caller(member.address, run)

    def invitation(self) -> Invitation:
        """A machine takes the first empty slot. Scripts often start at the same time, so each of them gets another one first."""
        now, coordination = self._loop.time(), self.control.coordination
        records = [coordination.members.get(slot) for slot in range(self.config.peers)]
        empty = sorted(coordination.empty_slots(now), key=lambda slot: self._offered.get(slot, now) > now)
        if empty and self.config.task == SCRIPT:
            self._offered[empty[0]] = now + OFFER_SECONDS
        return Invitation(
            options=json.dumps(options_of_run(self.config.model_dump(mode="json", exclude_unset=True))),
            addresses=[self.control.neighbors.addresses.get(slot, "") for slot in range(self.config.peers)],
            empty_slots=empty,
            machines=[record.machine if record else "" for record in records],
            lost_slots=[record.slot for record in records if record and not coordination.is_alive(record.slot)],
            is_joining=self.state == "starting" and not self._joining.begins,
        )

    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None:
        if of_script:
            return None if self.control.calling is None else self.control.calling.state
        return await self.snapshots.for_other_peer()

    async def script_weights(self) -> Tensor | None:
        loop: object = self.parts.trainer
        return await loop.weights() if isinstance(loop, LoopLink) else None

    def _parts_of_batch(self) -> Mapping[int, float]:
        """Return which part of each batch every peer computes. The result is empty if the peers don't share their batches."""
        return self.control.progress().parts

    def _end_of_training(self) -> PeerEnd | None:
        if self._fatal is not None:
            return PeerEnd("failed", self._fatal.sentence)
        if not self.stop_reason:
            return None
        how = "finished" if self.has_reached_limit or self._is_complete else "stopped"
        return PeerEnd("failed" if self._has_failed else how, self.stop_reason.removeprefix(STOP_REQUESTED))

    def _digest(self) -> Digest:
        """Return the present statistics of this peer, which it publishes for the web pages of all peers."""
        digest = self.monitor.recent_rounds.digest(self.runner.totals, self.runner.exchanges, self.seconds())
        figures = with_further(PeerSummary.shown_in("state", self._measure()), Digest._fields)
        return digest._replace(**figures, **self.runner.awaited_peers(), script=self.script_status())

    def summary(self) -> PeerSummary:
        return PeerSummary.of(self._measure())

    def _measure(self) -> Measured:
        trainer, links = self.parts.trainer, self.transport.traffic().values()
        computing, idle = trainer.seconds
        return Measured(
            self.peer,
            self.stop_reason,
            self.seconds(),
            self.runner.totals,
            trainer.samples,
            computing,
            idle,
            bytes_sent=sum(link.bytes_sent for link in links),
            bytes_received=sum(link.bytes_received for link in links),
            samples_of_workers=self.parts.algorithm.samples_of_workers,
            gain=self.control.progress().gain,
        )

    def links(self) -> list[Neighbor]:
        """Return the status of each neighbour, and of the link to it."""
        neighbors = self.parts.schedule.control_graph(self.control.round).neighbors(self.peer)
        if self.config.task == SCRIPT:  # any number of machines can join, so the free places are no neighbours
            neighbors = tuple(j for j in neighbors if self.monitor.membership(j) != Status.ABSENT)
        return list(map(self._link, neighbors))

    def _link(self, neighbor: int) -> Neighbor:
        broadcast, traffic = self.parts.algorithm.broadcast, self.transport.traffic().get(neighbor, Traffic())
        return Neighbor(
            peer=neighbor,
            address=self.control.neighbors.addresses.get(neighbor, ""),
            state=str(self.control.coordination.status(neighbor)),
            bytes_sent=traffic.bytes_sent,
            bytes_received=traffic.bytes_received,
            missed=self.runner.totals.lost_by_neighbor[neighbor],
            round_trip_seconds=traffic.round_trip_seconds,
            data_plane=traffic.data_plane,
            messages_behind=None if broadcast is None else broadcast.messages_behind(neighbor),
        )

    def _reason(self) -> str:
        return self.control.progress().limit()[1]

    def _shown_state(self) -> str:
        return "resting" if self.state == "training" and self.monitor.rests(self.peer) else self.state

    def status(self) -> StatusReply:
        parts, config = self.parts, self.config
        return StatusReply(
            num_peers=config.peers,
            run=config.run,
            algorithm=config.algorithm,
            topology=config.topology,
            task=config.task,
            state=StateInReply.Value(f"STATE_{self._shown_state().upper()}"),
            fingerprint=parts.fingerprint,
            trainer=parts.trainer_kind,
            metrics_port=max(self.bound.metrics_port, 0),
            neighbors=self.links(),
            head=parameter_server_of(config),
            samples_clock=parts.algorithm.state.samples_clock,
            process=parts.identity.process,
            gain_reason=self._reason(),
            script=encode_script(self.script_status()),
            **with_further(PeerSummary.shown_in("status", self._measure()), StatusReply.DESCRIPTOR.fields_by_name),
        )


#: The reasons for which a received vector is not used, each with the text for the log.
_REFUSED = {
    OUTLIER: "their vectors differ too much",
    CORRUPT: "the vector of one of them is damaged or not finite",
}
#: How the metrics name what happened to a chunk.
_FATES = {Verdict.COUNTED: "finished", Verdict.REDO: "redone", Verdict.NONFINITE: "nonfinite"}
