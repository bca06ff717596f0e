"""Runs one peer from its start to its exit: it builds its parts, joins the run, trains, and leaves."""

from __future__ import annotations

import asyncio
import json
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from torch import Tensor

from grapevine.assembly import make_round_settings, max_rounds, parameter_server_of
from grapevine.config import SCRIPT, Config, options_of_run
from grapevine.daemon.checkpointing import Checkpointing
from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.evaluation import Evaluation
from grapevine.daemon.joining import Joining
from grapevine.daemon.metrics import MeteredPeer
from grapevine.daemon.neighbors import Neighbors
from grapevine.daemon.peer_parts import Parts, assemble
from grapevine.daemon.prometheus_metrics import LoopLag, PeerMetrics
from grapevine.daemon.ring_membership import RingMembership
from grapevine.daemon.round_runner import STOP_REQUESTED, RoundRunner
from grapevine.daemon.snapshots import Snapshots
from grapevine.daemon.stepping import Stepping
from grapevine.daemon.task_steps import TaskSteps
from grapevine.event_loop import Interrupted, unless_stopped
from grapevine.exit_codes import ExitCode, Fatal
from grapevine.gossip.algorithm import RoundBroken
from grapevine.gossip.coordination import Status
from grapevine.gossip.delivery import PRESETS
from grapevine.gossip.digest import Digest
from grapevine.gossip.host import Stopped
from grapevine.gossip.members import Member, State
from grapevine.gossip.outliers import CORRUPT, OUTLIER
from grapevine.gossip.round import RoundReport
from grapevine.keyring import is_local
from grapevine.logs import event
from grapevine.loop.gradient_process import GradientWorkerDied, GradientWorkerFailed
from grapevine.state.snapshot import BadSnapshot
from grapevine.statistics.figures import Measured, PeerSummary, with_further
from grapevine.training.accumulator import NONFINITE_LIMIT, Verdict
from grapevine.training.task import Task
from grapevine.training.trainer import ChunkEvent
from grapevine.transport.base import ExchangeKey, Traffic, Transport
from grapevine.web.cluster_monitor import ClusterMonitor, PeerEnd
from grapevine.wire.gossip_pb2 import Invitation, Neighbor, StatusReply
from grapevine.wire.gossip_pb2 import State as StateInReply

if TYPE_CHECKING:
    from grapevine.daemon.spans import PeerSpans

log = logging.getLogger("grapevine.peer")


#: How long the current round may continue after a request to stop, so that the last checkpoint contains it.
LAST_ROUND_SECONDS = 2.0
#: How long the trainer may need to finish its chunk at the end of the training. After that, the peer no longer waits for its thread.
TRAINER_SECONDS = 10.0
#: A number that is greater than that of any round. If each peer numbers its own rounds, a neighbour may be many rounds ahead.
AFTER_ALL_ROUNDS = 1 << 62
#: If the link to a peer is lost, how long to wait for the record in which that peer announces its exit.
GOODBYE_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class BoundPorts:
    """The address and the ports at which a started peer can be reached.

    metrics_port: the port of the web page and the metrics; -1 without an HTTP server."""

    peer: int
    address: str
    metrics_port: int


#: A function that takes the address on which this peer listens, and returns the known addresses of all peers, by id. It may return another
#: address for this peer, for example behind NAT.
AddressBook = Callable[[BoundPorts], Awaitable[Mapping[int, str]]]
#: A function that builds the parts of a peer. Its last argument is a function that the trainer calls after each chunk.
MakeParts = Callable[[Config, int, Callable[[ChunkEvent], None]], Parts]


class Peer:
    """One peer of a run, from its start to its exit. It also answers requests of other processes for its status and its model
    (`PeerService`).

    stop_reason: why the training ended; "" before its end. has_reached_limit: whether a limit for rounds, samples or seconds has ended it.
    resumed: the round and the model with which this process continued; "" for a new run.

    Set these before `run`. on_start: functions to call when the training starts. spans: records OpenTelemetry spans. make_stepping: returns
    the object that makes steps together with the other machines; None with other algorithms.

    runner and snapshots exist after the beginning of `run`."""

    runner: RoundRunner
    snapshots: Snapshots

    def __init__(self, config: Config, peer: int, make_parts: MakeParts = assemble, *, begins: bool = True) -> None:
        """begins: whether this peer may start a new run together with others. Otherwise it waits for peers that already train."""
        self.config = config
        self.peer = peer
        self.bound = BoundPorts(peer, "", -1)
        self.stop_reason = ""
        self.has_reached_limit = False
        self._is_complete = False  # whether the training has ended because its goal is reached
        self._has_failed = False
        self.resumed = ""
        self._is_late = False  # whether the other members trained already when this peer joined
        self.on_start: list[Callable[[], object]] = []
        self.spans: PeerSpans | None = None
        self.make_stepping: Callable[[Transport], Stepping] | None = None
        self._loop = asyncio.get_running_loop()
        self._parts: Parts = make_parts(config, peer, self._on_trainer_event)
        self._begins = begins
        self._checkpoints = Checkpointing(config, peer, self._parts.fingerprint)
        self.metrics = PeerMetrics(config.run, peer, self._parts.identity.settings)
        self._lag = LoopLag(self.metrics.lag)
        self._evaluation: Evaluation | None = None
        self.monitor = ClusterMonitor(peer, config, self._parts.schedule, self._digest, self.links)
        self.monitor.parts, self.monitor.end = self._parts_of_batch, self._end_of_training
        self.monitor.reason = self._reason
        self._transport: Transport | None = None
        self._control: ControlLinks | None = None
        self._fatal: Fatal | None = None
        self._started_at: float | None = None
        self._ended_at: float | None = None
        self._trainer_stopped = False
        self._fates: Counter[str] = Counter()  # chunks by what happened to them; only the trainer's thread writes it
        self._stop_requested = asyncio.Event()
        self._joining: Joining | None = None
        self._slot_check: asyncio.Task[None] | None = None
        self._last_round: asyncio.TimerHandle | None = None  # cancels the current round after a request to stop

    @property
    def state(self) -> str:
        """The state of this peer: starting, ready, training, finished, or draining (about to exit)."""
        return (State.STARTING if self._control is None else self._control.coordination.members.own.state).name.lower()

    @property
    def task(self) -> Task:
        assert self._parts.task is not None, "the training loop is a script of the user, without a task"
        return self._parts.task

    @property
    def parts(self) -> Parts:
        return self._parts

    # from the start to the exit

    async def run(self, transport: Transport, address_book: AddressBook, *, linger: bool = False) -> PeerSummary:
        """Join the run, train until a limit or a call of `request_stop`, and leave the run. Return the summary. Raises Fatal. linger:
        whether the peer stays reachable after its last round until `request_stop`, so that others can fetch the final model."""
        self._transport = transport
        parts = self._parts
        self._control = control = ControlLinks(
            self.peer,
            parts.schedule,
            parts.closing,
            transport,
            self.metrics,
            self.monitor,
            payload_means_closed=parts.algorithm.sends_after_close,
            round_timeout=self.config.round_timeout,
            idle=parts.algorithm.idle_peers,
            process=parts.identity.process,
        )
        control.required_role = parts.algorithm.required_role
        if self.make_stepping is not None:
            control.stepping = self.make_stepping(transport)
        self._neighbors = Neighbors(self.peer, parts.schedule, transport, self.metrics)
        control.on_changes = self._neighbors.on_members_changed
        settings = make_round_settings(self.config)
        self.runner = RoundRunner(parts.algorithm, parts.schedule, parts.trainer, transport, control, settings)
        self.snapshots = Snapshots(self.config, self.peer, parts, self.runner, self.seconds)
        if self.runner.host.views is not None:
            self._create_ring_membership(control, transport)
        if parts.algorithm.shares_batches and control.stepping is None:
            can_rest = not parts.algorithm.state.different_data  # otherwise, steps would lose the data of resting peers
            self.runner.task_steps = TaskSteps(
                control,
                self.runner,
                self.snapshots,
                transport,
                can_rest=can_rest,
                min_samples=parts.min_samples,
                is_local=is_local(self.config.listen) and parts.scenario.network is None,
            )
        if self.spans is not None:
            control.spans = self.spans
            self.spans.send = transport.send_trace
        self._export(transport, control, self.runner)
        try:
            self.monitor.start(control.coordination)
            if self._evaluation is not None:
                await self._evaluation.prepare()
            await self._join(transport, control, address_book)
            await self._train(control, transport)
            if self.runner.task_steps is not None and self.has_reached_limit:
                with suppress(Interrupted):
                    await unless_stopped(self._stop_requested, self.runner.task_steps.finish())
            if linger and not self._stop_requested.is_set():
                last = control.round + 1 if parts.algorithm.has_rounds else AFTER_ALL_ROUNDS
                # Neighbours that still want to exchange vectors get a refusal at once. Otherwise they would wait until their deadlines.
                transport.advance(ExchangeKey(last, 0))
                control.announce(State.FINISHED)
                await self._stop_requested.wait()
        finally:
            await self._leave(transport, control)
        return self.summary()

    def _create_ring_membership(self, control: ControlLinks, transport: Transport) -> None:
        addresses = self._neighbors.addresses
        self.runner.ring_membership = ring_membership = RingMembership(
            self.config.algorithm, control, self.runner, self.snapshots, lambda slot: transport.donor(addresses[slot])
        )
        control.on_membership = ring_membership.update

    def request_stop(self, reason: str, *, is_complete: bool = False, has_failed: bool = False) -> None:
        """End the training as soon as possible, and leave the run. May be called more than once. is_complete: whether it has reached its
        goal. has_failed: whether the reason is an error."""
        self._has_failed |= has_failed
        self._is_complete |= is_complete
        self._stop_requested.set()
        self._end(STOP_REQUESTED + reason)

    async def _join(self, transport: Transport, control: ControlLinks, address_book: AddressBook) -> None:
        """Connect to the other peers, and get the state with which this peer starts. Return when the training can start, or after a request
        to stop."""
        try:
            address = await transport.start(control)
        except OSError as error:
            raise Fatal(ExitCode.PORT, f"peer {self.peer} can't listen: {error.strerror or error}") from None
        self.bound = BoundPorts(self.peer, address, self.bound.metrics_port)
        book = await address_book(self.bound)
        if self.stop_reason:
            return
        neighbors = self._neighbors
        neighbors.add_addresses(book)
        neighbors.connect(0)
        address = neighbors.addresses.get(self.peer, address)
        control.announce(State.STARTING, address=address, checkpoints=self._checkpoints.found)
        parts = self._parts
        self._joining = joining = Joining(
            self.config,
            parts.identity,
            parts.algorithm,
            control,
            transport,
            neighbors,
            self._checkpoints,
            self.snapshots,
            begins=self._begins,
        )
        control.on_rival = lambda: self._resolve_slot_conflict(joining)
        with suppress(Interrupted):
            await unless_stopped(self._stop_requested, joining.run())
        self.resumed, self._is_late = joining.resumed, joining.is_late

    def _resolve_slot_conflict(self, joining: Joining) -> None:
        """Check which process keeps the id of this peer, because another process uses the same id during the training."""
        if self.state != "training" or (self._slot_check is not None and not self._slot_check.done()):
            return

        async def resolve() -> None:
            try:
                await joining.resolve_slot_conflict()
            except Fatal as taken:
                self._fail(taken)

        self._slot_check = asyncio.create_task(resolve(), name="resolve slot conflict")

    async def _train(self, control: ControlLinks, transport: Transport) -> None:
        if self.stop_reason:
            return
        self._checkpoints.begin(self._parts.algorithm.state.samples_clock, is_late=self._is_late)
        control.announce(State.TRAINING, checkpoints=())
        self._started_at = self._loop.time()
        self.runner.start()
        self._parts.trainer.begin()
        for begin in self.on_start:
            begin()
        self._parts.trainer.start()
        if self._evaluation is not None:
            self._evaluation.start()
        timer, ring_membership, task_steps = None, self.runner.ring_membership, self.runner.task_steps
        if self.config.max_seconds is not None:
            reason = f"{self.config.max_seconds:g} s are over"
            timer = self._loop.call_later(
                max(self.config.max_seconds - self.snapshots.seconds_before, 0.0), self._reach_limit, reason
            )
        try:
            if task_steps is not None:
                await task_steps.begin(len(control.coordination.ready()), is_late=self._is_late)
            limit = max_rounds(self.config, self.peer)
            self._check_samples()  # a checkpoint may have reached this limit already
            while (limit is None or control.round < limit) and not self.stop_reason:
                self._neighbors.connect(control.round)
                report = await self.runner.run_round()
                if report is None:
                    continue
                self.metrics.round(report)
                self.monitor.round(report)
                self._log_refused(report)
                if task_steps is not None:
                    await task_steps.round_ended()
                self._check_samples()
                is_last = control.round == limit or bool(self.stop_reason)
                await self.snapshots.between_rounds(self._checkpoints, is_last=is_last)
                if control.broadcast_links is not None and self._joining is not None:
                    await self._joining.rejoin(control.broadcast_links)
            if control.round == limit:
                self._reach_limit(f"{control.round} rounds are done")
            self._raise_fatal()
        except Stopped:
            self._raise_fatal()
            if task_steps is not None and task_steps.has_ended:
                self._reach_limit("the training is complete")
        except RoundBroken as broken:
            self._raise_fatal()
            if await self._has_left_in_order(control, broken.peer):
                self._end(f"peer {broken.peer} left, and {self.config.algorithm} needs {broken.needs}")
            else:
                raise Fatal(ExitCode.LOST, broken.sentence(self.config.algorithm)) from None
        finally:
            self.runner.host.exchanger.cancel_all()  # requests for the next round
            if ring_membership is not None:
                ring_membership.stop()
            self.snapshots.end()
            self._ended_at = self._loop.time()
            for running in (timer, self._last_round):
                if running is not None:
                    running.cancel()
            await self._stop_trainer()
            trainer = self._parts.trainer
            # The trainer has computed the gradients of these samples, but no finished round contains them. Count them as abandoned.
            trainer.revoke(trainer.samples.applied - self.runner.totals.samples)

    def _log_refused(self, report: RoundReport) -> None:
        """Log the vectors that have arrived from neighbours in this round, but were not used because they were damaged or too different."""
        for neighbor, reason in report.lost.items():
            if why := _REFUSED.get(reason):
                refused = event("vector-refused", neighbor=neighbor, round=report.round, reason=reason)
                log.warning("peer %d did not mix with peer %d: %s", self.peer, neighbor, why, extra=refused)

    def _raise_fatal(self) -> None:
        if self._fatal is not None:
            raise self._fatal from None

    async def _has_left_in_order(self, control: ControlLinks, lost: int) -> bool:
        """Return whether a lost peer has announced its exit, or this peer itself has to stop. The record with the announcement may arrive
        later, so wait for it up to GOODBYE_SECONDS."""
        until = self._loop.time() + GOODBYE_SECONDS
        while not (control.coordination.members.has_left(lost) or self.stop_reason) and self._loop.time() < until:
            control.state_changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    await control.state_changed.wait()
        return control.coordination.members.has_left(lost) or bool(self.stop_reason)

    def _check_samples(self) -> None:
        if self._parts.algorithm.state.samples_clock >= (self.config.max_samples or math.inf):
            self._reach_limit(f"{self.config.max_samples:,} samples are done")

    def _reach_limit(self, reason: str) -> None:
        self.has_reached_limit = True
        self._end(reason)

    def _end(self, reason: str) -> None:
        """End the training of this peer. If it writes checkpoints, the first call lets the current round continue for at most
        LAST_ROUND_SECONDS. A second call cancels the round at once."""
        self.stop_reason = self.stop_reason or reason
        if self._control is None:
            return
        if self._checkpoints.are_written and self.state == "training" and self._last_round is None:
            self._last_round = self._loop.call_later(LAST_ROUND_SECONDS, self.runner.request_stop)
        else:
            self.runner.request_stop()

    async def _leave(self, transport: Transport, control: ControlLinks) -> None:
        if self._slot_check is not None:
            self._slot_check.cancel()
        if self._joining is not None:
            self._joining.close()
        control.announce_exit()
        if control.stepping is not None:
            control.stepping.close()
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
        self._lag.stop()
        self.runner.close()

    async def close(self) -> None:
        """Stop the trainer and unlock the checkpoints, also if the peer has never run. May be called more than once."""
        await self._stop_trainer()
        self._checkpoints.close()

    async def _stop_trainer(self) -> None:
        """Stop the trainer and the evaluations of the model. Do nothing if they were stopped before."""
        if self._trainer_stopped:
            return
        self._trainer_stopped = True
        if self._evaluation is not None:
            await self._evaluation.stop()
        if not await self._loop.run_in_executor(None, self._parts.trainer.stop, TRAINER_SECONDS):
            stuck = event("trainer-stuck", seconds=TRAINER_SECONDS)
            log.error("peer %d: the trainer did not stop within %g s", self.peer, TRAINER_SECONDS, extra=stuck)

    # events of the trainer

    def _on_trainer_event(self, event: ChunkEvent) -> None:
        """Handle the end of a chunk (a part of a batch), on the thread of the trainer. This wakes the event loop only if the chunk can end
        a round, or has failed."""
        if self.spans is not None:
            self.spans.chunk(event)
        if event.verdict is not None:
            carried = event.staleness and event.verdict is Verdict.COUNTED
            self._fates["carried" if carried else _FATES[event.verdict]] += 1
        drains = self.config.in_flight == "drain"
        if event.quota_done or drains or event.verdict is not Verdict.COUNTED:
            self._loop.call_soon_threadsafe(self._on_chunk, event)

    def _on_chunk(self, event: ChunkEvent) -> None:
        if event.error is not None:
            self._fail(self._fatal_of(event.error))
        else:
            in_a_row = event.nonfinite_in_a_row
            if in_a_row >= NONFINITE_LIMIT:
                message = f"{in_a_row} chunks in a row had NaN or infinite gradients; lower --lr or look at the data"
                self._fail(Fatal(ExitCode.NONFINITE, f"peer {self.peer}: {message}"))
        if self._control is not None:
            self._control.state_changed.set()

    def _fatal_of(self, error: BaseException) -> Fatal:
        if isinstance(error, GradientWorkerDied):
            return Fatal(ExitCode.LOST, f"peer {self.peer}: the process of its trainer {error}")
        kind = "" if isinstance(error, GradientWorkerFailed) else f"{type(error).__name__}: "
        return Fatal(ExitCode.TASK, f"peer {self.peer}: the task failed: {kind}{error}")

    def _fail(self, fatal: Fatal) -> None:
        self._fatal = self._fatal or fatal
        self.runner.request_stop()

    # status and metrics

    def seconds(self) -> float:
        """Return how many seconds this peer has trained so far."""
        if self._started_at is None:
            return 0.0
        return (self._ended_at or self._loop.time()) - self._started_at

    def _export(self, transport: Transport, control: ControlLinks, runner: RoundRunner) -> None:
        """Export the metrics of these parts. If the user wants regular evaluations of the model, prepare them too."""
        self._lag.start()
        if self.config.metrics_eval_every:
            self._evaluation = Evaluation(
                self.task,
                self.config.seed,
                self.config.metrics_eval_every,
                runner.snapshot,
                self.config.eval_samples,
            )
            self.monitor.evaluation = self._evaluation.latest
        self.metrics.source = MeteredPeer(
            self.config,
            self._parts.schedule,
            self._parts.trainer_kind,
            control.coordination,
            control.broadcast_links,
            runner.totals,
            runner.exchanges,
            state=self._shown_state,
            measure=self._measure,
            deadline=runner.host.deadline_seconds,
            transport=transport,
            fates=self._fates,
            evaluation=self._evaluation,
            figures=PeerSummary,
        )

    def num_ready(self) -> int:
        """Return how many peers train or are ready to train, including this one."""
        return 0 if self._control is None else len(self._control.coordination.ready())

    def final_model(self) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Return (the parameters [d], the integer buffers by name) of the trained model. Call this after the end of the training."""
        return self.runner.master.params, self._parts.integers

    async def snapshot(self) -> tuple[int, Tensor]:
        """Return the number of finished rounds, and a copy [d] of the parameters after them."""
        return await self.runner.snapshot()

    def introduce(self, member: Member) -> Sequence[Member]:
        """Store the record that another peer publishes about itself, maybe without a link to this one. Return all records, that of this
        peer first."""
        assert self._control is not None
        self._control.on_members(member.slot, [member])
        members = self._control.coordination.members
        return [members.own, *(digest for slot, (digest, _) in members.held.items() if slot != self.peer)]

    def invitation(self) -> Invitation:
        """Return what a new machine needs to join the run: the options, the addresses, and the peer ids that no process uses."""
        assert self._control is not None
        return Invitation(
            options=json.dumps(options_of_run(self.config.model_dump(mode="json", exclude_unset=True))),
            addresses=[self._neighbors.addresses.get(slot, "") for slot in range(self.config.peers)],
            empty_slots=self._control.coordination.empty_slots(self._loop.time()),
        )

    async def complete_snapshot(self) -> Tensor | None:
        """Return the training state of this peer as bytes [n], with which another peer can continue, or None if there is none. This may
        wait for the end of the current round."""
        with suppress(BadSnapshot):
            is_valid_at_any_time = (
                self.runner.ring_membership is not None
                or self._parts.algorithm.broadcast is not None
                or self._parts.algorithm.shares_batches
            )
            if is_valid_at_any_time and self.state in ("ready", "training"):
                return await self.snapshots.take()
            if self.state == "training":
                return await self.snapshots.next()
            if self.state in ("ready", "finished"):
                return await self.snapshots.take()
        return None

    def _parts_of_batch(self) -> Mapping[int, float]:
        """Return which part of each batch every peer computes. The result is empty if the peers don't share their batches."""
        stepping = None if self._control is None else self._control.stepping
        if stepping is None or stepping.steps.plan is None:
            return {}
        return {peer: part.stop - part.start for peer, part in stepping.steps.plan.parts.items()}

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
        return digest._replace(**figures, **self.runner.awaited_peers())

    def summary(self) -> PeerSummary:
        return PeerSummary.of(self._measure())

    def _measure(self) -> Measured:
        assert self._transport is not None
        trainer, links = self._parts.trainer, self._transport.traffic().values()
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
            samples_of_workers=self._parts.algorithm.samples_of_workers,
            gain=0.0 if self._control is None or self._control.stepping is None else self._control.stepping.pace.gain,
        )

    def links(self) -> list[Neighbor]:
        """Return the status of each neighbour, and of the link to it."""
        if self._control is None or self._transport is None:
            return []
        neighbors = self._parts.schedule.control_graph(self._control.round).neighbors(self.peer)
        if self.config.task == SCRIPT:  # any number of machines can join, so the free places are no neighbours
            neighbors = tuple(j for j in neighbors if self.monitor.membership(j) != Status.ABSENT)
        traffic = self._transport.traffic()
        return [self._link(self._control, j, traffic.get(j, Traffic())) for j in neighbors]

    def _link(self, control: ControlLinks, neighbor: int, traffic: Traffic) -> Neighbor:
        broadcast = control.broadcast_links
        return Neighbor(
            peer=neighbor,
            address=self._neighbors.addresses.get(neighbor, ""),
            state=str(control.coordination.status(neighbor)),
            bytes_sent=traffic.bytes_sent,
            bytes_received=traffic.bytes_received,
            missed=self.runner.totals.lost_by_neighbor[neighbor],
            round_trip_seconds=traffic.round_trip_seconds,
            data_plane=traffic.data_plane,
            messages_behind=None if broadcast is None else broadcast.messages_behind(neighbor),
        )

    def _reason(self) -> str:
        return "" if self._control is None or self._control.stepping is None else self._control.stepping.reason()

    def _shown_state(self) -> str:
        return "resting" if self.state == "training" and self.monitor.rests(self.peer) else self.state

    def status(self) -> StatusReply:
        parts, config = self._parts, self.config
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
            **with_further(PeerSummary.shown_in("status", self._measure()), StatusReply.DESCRIPTOR.fields_by_name),
        )


#: The reasons for which a received vector is not used, each with the text for the log.
_REFUSED = {
    OUTLIER: "their vectors differ too much",
    CORRUPT: "the vector of one of them is damaged or not finite",
}
#: How the metrics name what happened to a chunk.
_FATES = {Verdict.COUNTED: "finished", Verdict.REDO: "redone", Verdict.NONFINITE: "nonfinite"}
