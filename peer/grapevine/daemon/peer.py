"""A peer that runs an algorithm: it builds its parts, and trains in rounds, with snapshots, checkpoints and evaluations."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace

from torch import Tensor

from grapevine.assembly.parts import has_replicas, make_round_settings, max_rounds
from grapevine.daemon.base_peer import AddressBook, BasePeer, BoundPorts
from grapevine.daemon.checkpointing import Checkpointing
from grapevine.daemon.joining import JoiningWithState
from grapevine.daemon.partition_watch import PartitionWatch
from grapevine.daemon.peer_parts import Parts, assemble
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.script_watch import is_cut_off
from grapevine.daemon.snapshots import Snapshots
from grapevine.daemon.task_steps import TaskSteps
from grapevine.members.anomaly import Anomaly
from grapevine.members.digest import Digest
from grapevine.members.records import State
from grapevine.monitoring.evaluation import Evaluation
from grapevine.monitoring.report.figures import Measured, PeerSummary
from grapevine.monitoring.tracing import open_tracing
from grapevine.monitoring.web.cluster_monitor import PeerEnd
from grapevine.options.config import Config
from grapevine.protocols.gossip.algorithm import RoundBroken
from grapevine.protocols.gossip.host import Stopped
from grapevine.protocols.gossip.outliers import CORRUPT, OUTLIER
from grapevine.protocols.gossip.partitions import Split
from grapevine.protocols.gossip.round import RoundReport
from grapevine.security.keyring import is_local
from grapevine.system.event_loop import Interrupted, unless_stopped
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.training.accumulator import NONFINITE_LIMIT, Samples, Verdict
from grapevine.training.gradient_process import GradientWorkerDied, GradientWorkerFailed
from grapevine.training.task import Task
from grapevine.training.trainer import ChunkEvent
from grapevine.transport.base import ExchangeKey, Transport
from grapevine.transport.codec import AFTER_ALL_ROUNDS
from grapevine.wire.gossip_pb2 import StatusReply

__all__ = ["BoundPorts", "Peer"]

log = logging.getLogger("grapevine.peer")

#: How long the current round may continue after a request to stop, so that the last checkpoint contains it.
LAST_ROUND_SECONDS = 2.0
#: How long the trainer may need to finish its chunk at the end of the training. After that, the peer no longer waits for its thread.
TRAINER_SECONDS = 10.0
#: If the link to a peer is lost, how long to wait for the record in which that peer announces its exit.
GOODBYE_SECONDS = 2.0
#: After its time limit, a peer with a stale model waits this long for the others to end the training, because their clocks differ.
OLD_MODEL_SECONDS = 5.0
#: A function that builds the parts of a peer. Its last argument is a function that the trainer calls after each chunk.
MakeParts = Callable[[Config, int, Callable[[ChunkEvent], None]], Parts]


class Peer(BasePeer):
    """A peer that trains in rounds with an `Algorithm`. Its trainer is either a task's training loop or a script.

    Args:
        make_transport: Creates the transport. It receives this object during construction, and may use its `peer`, `identity` and `parts`.
        begins: Whether this peer may start a new run together with others. Otherwise it waits for peers that already train.

    Attributes:
        has_reached_limit: Whether a limit for rounds, samples or seconds has ended the training.
        newer_peer: After the training, the peer with the newest model if this one has missed steps, for instance because it was idle.
        split: After a complete training, why the peers have no common model. The caller must save the model, and then fail.
    """

    _joining: JoiningWithState

    def __init__(
        self,
        config: Config,
        peer: int,
        make_transport: Callable[[Peer], Transport],
        make_parts: MakeParts = assemble,
        *,
        begins: bool = True,
    ) -> None:
        self.has_reached_limit = False
        self.newer_peer: int | None = None
        self.split: Split | None = None
        self._trainer_stopped = False
        self._fates: Counter[str] = Counter()  # chunks by what happened to them; only the trainer's thread writes it
        self._time_limit: asyncio.TimerHandle | None = None
        self._last_round: asyncio.TimerHandle | None = None  # cancels the current round after a request to stop

        with ExitStack() as after_error:  # the caller can't clean up if the constructor fails
            self.parts = parts = make_parts(config, peer, self._on_trainer_event)  # first, because it may fork
            after_error.callback(self.parts.trainer.stop, TRAINER_SECONDS)
            self._checkpoints = Checkpointing(config, peer, self.parts.fingerprint)
            after_error.callback(self._checkpoints.close)
            self._spans = open_tracing(config, peer)
            if self._spans is not None:
                after_error.callback(self._spans.shut_down)
            super().__init__(config, parts.identity, parts.schedule, make_transport, parts, self._spans)
            self._build(begins=begins)
            after_error.pop_all()

    def _build(self, *, begins: bool) -> None:
        """Create the objects that hold no process, thread or lock before the peer runs."""
        config, parts, control = self.config, self.parts, self.control
        self.runner: RoundRunner = RoundRunner(
            parts, control, make_round_settings(config), lambda action: self.snapshots.catch_up(action)
        )
        self.totals, self.exchanges = self.runner.totals, self.runner.exchanges
        control.on_membership, control.on_broadcast = self.runner.update_view, self.runner.free_memory
        self.snapshots: Snapshots = Snapshots(config, parts, control, self.runner, self.seconds)
        self.after_round: Callable[[], Awaitable[None]] = self.snapshots.copy_if_behind
        self._joining = JoiningWithState(config, parts, control, self._checkpoints, self.snapshots, begins=begins)
        self.fault_watch.keep_checkpoints = self._keep_checkpoints
        self.partitions = PartitionWatch(control, self.runner.host)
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
                ratio=config.compression,
                shapes=parts.shapes,
            )
        self._evaluation = Evaluation(parts.task, config, self.runner.snapshot)
        self.monitor.evaluation = self._evaluation.latest
        self._export(
            self.runner.host.deadline_seconds, self._fates, self._evaluation if config.metrics_eval_every else None
        )

    @property
    def resumed(self) -> str:
        """The round and the model with which this process continued; "" for a new run."""
        return self._joining.resumed

    @property
    def task(self) -> Task:
        assert self.parts.task is not None, "the training loop is a script of the user, without a task"
        return self.parts.task

    # life cycle

    async def run(self, address_book: AddressBook, *, linger: bool = False) -> PeerSummary:
        """Join the run, train until a limit or a call of `request_stop`, and leave the run. Raises Fatal.

        Args:
            linger: Whether the peer stays reachable after its last round until `request_stop`, so that others can fetch the final model.
        """
        control = self.control
        async with self._running():
            await self._evaluation.prepare()
            await self._join(address_book, self._checkpoints.found)
            if not self.stop_reason:
                await self._train()
            if self._is_complete and self.parts.task is not None:  # a script gets it with the final mean
                self.split = self.partitions.split()
            if self._task_steps is not None and self.has_reached_limit:
                with suppress(Interrupted):
                    await unless_stopped(self._stop_requested, self._task_steps.finish())
            if linger and not self._stop_requested.is_set():
                # Neighbours that still want to exchange vectors get a refusal at once. Otherwise they would wait until their deadlines.
                self.transport.advance(ExchangeKey(AFTER_ALL_ROUNDS, 0))
                control.announce(State.FINISHED, is_complete=self._is_complete)
                await self._stop_requested.wait()
        return self.summary()

    async def _train(self) -> None:
        control, trainer, task_steps = self.control, self.parts.trainer, self._task_steps
        self._checkpoints.begin(self.parts.algorithm.state.samples_clock, is_late=self._joining.is_late)
        self._announce_training()
        self.runner.host.origin = time.monotonic()
        trainer.begin()
        for begin in self.on_start:
            begin()
        trainer.start()
        self._evaluation.start()
        if has_replicas(self.config):
            seconds_before = self.snapshots.seconds_before if self._joining.is_late else 0.0
            self._background.append(asyncio.create_task(self.partitions.run(seconds_before)))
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
            self.runner.host.cancel_exchanges()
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
            control.neighbors.update()
            report = await self.runner.run_round()
            if report is None:
                continue
            if self.parts.algorithm.shares_batches:  # a step has no exchanges that could be dropped
                self.runner.totals.count_alone(is_cut_off(control))
            elif control.coordination.healer is not None and not (report.num_received or report.lost):
                # A repaired graph has no edges to lost peers, so no exchange with them is dropped.
                self.runner.totals.rounds_alone += is_cut_off(control)
            self.edge_rates.add(report.mixed, self._loop.time())
            self.metrics.round(report)
            self.monitor.round(report)
            self._log_refused(report)
            self.partitions.add(report)
            if self._task_steps is not None:
                await self._task_steps.round_ended()
            self._check_samples()
            is_last = control.round == limit or bool(self.stop_reason)
            if self._checkpoints.are_written:
                self.fault_watch.check()  # before a new checkpoint replaces one that must be kept
            await self.snapshots.between_rounds(self._checkpoints, is_last=is_last)
            await self.after_round()
        if control.round == limit:
            self._reach_limit(f"{control.round} rounds are done")

    def _log_refused(self, report: RoundReport) -> None:
        """Log the vectors that have arrived from neighbours in this round, but were not used because they were damaged or too different."""
        for neighbor, reason in report.lost.items():
            if why := _REFUSED.get(reason):
                refused = event("vector-refused", neighbor=neighbor, round=report.round, reason=reason)
                log.warning("peer %d did not mix with peer %d: %s", self.peer, neighbor, why, extra=refused)

    async def _has_left_in_order(self, lost: int) -> bool:
        """Return whether a lost peer announces its exit within GOODBYE_SECONDS, or this peer itself has to stop."""
        until = self._loop.time() + GOODBYE_SECONDS
        while not (self.control.coordination.members.has_left(lost) or self.stop_reason):
            if self._loop.time() >= until:
                return False
            await self.control.state_changed.next(until - self._loop.time())
        return True

    def _keep_checkpoints(self, anomaly: Anomaly) -> str:
        return self._checkpoints.keep_before(anomaly.since, is_own_round=self.parts.algorithm.has_rounds)

    def _check_samples(self) -> None:
        if self.parts.algorithm.state.samples_clock >= (self.config.max_samples or math.inf):
            self._reach_limit(f"{self.config.max_samples:,} samples are done")

    def _reach_time_limit(self) -> None:
        """Handle `--max-seconds`.

        All peers get the model of the peer that ends the run. So a peer with a stale model waits briefly, and then stops only itself.
        """
        steps, reason = self._task_steps, f"{self.config.max_seconds:g} s are over"
        if steps is not None and steps.is_behind and steps.newer_peer() is not None:
            self._time_limit = self._loop.call_later(OLD_MODEL_SECONDS, self._end_with_old_model, reason)
        else:
            self._reach_limit(reason)

    def _end_with_old_model(self, reason: str) -> None:
        """Stop only this peer. Do nothing if another peer already ended the run, because this one is then getting the final model."""
        if (steps := self._task_steps) is not None and not steps.is_ending:
            self._end(reason)

    def _reach_limit(self, reason: str) -> None:
        self.has_reached_limit = self._is_complete = True
        self._end(reason)

    def _end(self, reason: str) -> None:
        """End the training of this peer.

        With checkpoints, the first call gives the current round up to LAST_ROUND_SECONDS to finish. A second call cancels it at once.
        """
        if self._checkpoints.are_written and self.state == "training" and self._last_round is None:
            self.stop_reason = self.stop_reason or reason
            self._last_round = self._loop.call_later(LAST_ROUND_SECONDS, self._interrupt)
        else:
            super()._end(reason)

    def _interrupt(self) -> None:
        self.runner.request_stop()

    async def _leave(self) -> None:
        await self._stop_trainer()
        await super()._leave()
        await self._checkpoints.finish()
        self._checkpoints.close()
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
            self._fail(Fatal(ExitCode.LOST, f"{name}: its trainer process {error}"))
        elif error is not None:
            kind = "" if isinstance(error, GradientWorkerFailed) else f"{type(error).__name__}: "
            self._fail(Fatal(ExitCode.TASK, f"{name}: the task failed: {kind}{error}"))
        elif event.nonfinite_in_a_row >= NONFINITE_LIMIT:
            why = f"{event.nonfinite_in_a_row} chunks in a row had NaN or infinite gradients"
            self._fail(Fatal(ExitCode.NONFINITE, f"{name}: {why}; lower --lr or check the data"))
        self.control.state_changed.set()

    # the model and the statistics

    def final_model(self) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Return (the parameters [d], the integer buffers by name) of the trained model. Call this after the end of the training."""
        return self.runner.master.params, self.parts.integers

    async def snapshot(self) -> tuple[int, Tensor]:
        return await self.runner.snapshot()

    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None:
        return None if of_script else await self.snapshots.for_other_peer()

    def status(self) -> StatusReply:
        status = super().status()
        status.samples_clock = self.parts.algorithm.state.samples_clock
        return status

    def _end_of_training(self) -> PeerEnd | None:
        return PeerEnd("failed", self.split.sentence) if self.split else super()._end_of_training()

    def _digest(self) -> Digest:
        return super()._digest()._replace(**self.runner.awaited_peers())

    def _work(self) -> tuple[Samples, float, float]:
        return self.parts.trainer.samples, *self.parts.trainer.seconds

    def _measure(self) -> Measured:
        return replace(super()._measure(), samples_of_workers=self.parts.algorithm.samples_of_workers)


#: The reasons for which a received vector is not used, each with the text for the log.
_REFUSED = {
    OUTLIER: "their vectors differ too much",
    CORRUPT: "the vector of one of them is damaged or not finite",
}
#: The metric label for each outcome of a chunk.
_FATES = {Verdict.COUNTED: "finished", Verdict.REDO: "redone", Verdict.NONFINITE: "nonfinite"}
