"""A peer that runs an algorithm: it builds its parts, and trains in rounds, with snapshots, checkpoints and evaluations."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import replace

from torch import Tensor

from grapevine.assembly.parts import has_replicas, has_sites, make_round_settings, max_rounds, num_train_samples
from grapevine.daemon.base_peer import AddressBook, BasePeer, BoundPorts
from grapevine.daemon.best_model import QUESTION as OF_BEST
from grapevine.daemon.checkpointing import Checkpointing
from grapevine.daemon.joining import JoiningWithState
from grapevine.daemon.partition_watch import PartitionWatch
from grapevine.daemon.peer_parts import Parts, assemble
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.run_clock import FOLLOW_SECONDS, RUN_SECONDS
from grapevine.daemon.site_sizes import sum_of_sites
from grapevine.daemon.snapshots import Snapshots
from grapevine.daemon.task_end import COMPLETE, TaskEnd
from grapevine.daemon.task_steps import TaskSteps
from grapevine.daemon.time_left import TimeLeft
from grapevine.daemon.validation import Validator
from grapevine.gossip.actions import Stopped
from grapevine.gossip.core.algorithm import RoundBroken
from grapevine.gossip.core.outliers import CORRUPT, OUTLIER
from grapevine.gossip.core.round import RoundReport
from grapevine.gossip.partitions import Split
from grapevine.members.anomaly import Anomaly
from grapevine.members.digest import Digest
from grapevine.members.outcome import Outcome
from grapevine.members.records import State
from grapevine.monitoring.report.figures import Measured, PeerSummary
from grapevine.monitoring.tracing import open_tracing
from grapevine.monitoring.web.cluster_monitor import PeerEnd
from grapevine.options.config import Config
from grapevine.options.request import CHECKPOINT_AT_STOP_SECONDS
from grapevine.security.keyring import is_local
from grapevine.system import stopping
from grapevine.system.allocator import release_free_memory
from grapevine.system.event_loop import Interrupted, first_of, unless_stopped
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.host_memory import host_bytes
from grapevine.system.logs import event
from grapevine.system.user_errors import describe_error
from grapevine.training.chunks.accumulator import NONFINITE_LIMIT, Samples, Verdict
from grapevine.training.chunks.gradient_process import GradientWorkerDied, GradientWorkerFailed
from grapevine.training.chunks.trainer import ChunkEvent, Trainer
from grapevine.training.replica import Replica
from grapevine.training.task import TaskError
from grapevine.transport.base import ExchangeKey, Transport
from grapevine.transport.codec import AFTER_ALL_ROUNDS
from grapevine.wire.gossip_pb2 import StatusReply

__all__ = ["BoundPorts", "Peer"]

log = logging.getLogger("grapevine.peer")

#: How long the current round may continue after a request to stop, so that the last checkpoint contains it. A round that has
#: changed the state gets CHECKPOINT_AT_STOP_SECONDS, because no checkpoint is possible without its end.
LAST_ROUND_SECONDS = 2.0
#: After this time, such a round no longer waits for its batch, because the trainer may hang.
LAST_BATCH_SECONDS = 15.0
#: How long the trainer may need to finish its chunk at the end of the training, or at least twice its usual time for that. After that, the
#: peer no longer waits for its thread.
TRAINER_SECONDS = 10.0
#: The same, if the trainer hangs or a stop has no time left.
HUNG_TRAINER_SECONDS = 1.0
#: If the link to a peer is lost, how long to wait for the record in which that peer announces its exit.
GOODBYE_SECONDS = 2.0
#: After its time limit, a peer with a stale model waits this long for the others to end the training, because their clocks differ.
OLD_MODEL_SECONDS = 5.0
#: A peer validates by default if it then needs at most this fraction of its host's memory, without activations, data and libraries.
VALIDATION_MEMORY = 0.7
#: A function that builds the parts of a peer. Its last argument is a function that the trainer calls after each chunk.
MakeParts = Callable[[Config, int, Callable[[ChunkEvent], None]], Parts]


class Peer(BasePeer):
    """A peer that trains in rounds with an `Algorithm`. Its trainer is either a task's training loop or a script.

    Args:
        make_transport: Creates the transport. It receives this object during construction, and may use its `peer`, `identity` and `parts`.
        begins: Whether this peer may start a new run together with others. Otherwise it waits for peers that already train.

    Attributes:
        has_reached_limit: Whether a limit for rounds, samples or seconds has ended the training, or the run is complete.
        has_own_limit: Whether that limit was only this peer's, so that the others continue.
        end: For a task, agrees on the final model with the other peers.
        validator: For a task, takes part in its validations.
        on_finished: Called when a lingering peer only waits for `request_stop`.
        missing_sites: After a complete training, the error message if it lacks the private data of a site.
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
        self.has_reached_limit = self.has_own_limit = False
        self.missing_sites = ""
        self.on_finished: Callable[[], object] = lambda: None
        self.newer_peer: int | None = None
        self.split: Split | None = None
        self._trainer_stopped = self._had_extra_round = self._was_overtaken = self._was_behind = False
        self._fates: Counter[str] = Counter()  # chunks by what happened to them; only the trainer's thread writes it
        self._num_passes = 0  # of a task's trainer, which also writes it
        self._time_limit: asyncio.TimerHandle | None = None
        self._last_round: asyncio.TimerHandle | None = None  # cancels the current round after a request to stop
        self._stopped_at = math.inf
        self._position: int | None = None  # in a task's data, after the last round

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
        self.snapshots.checkpoints = self._checkpoints
        self._length, self._estimate = parts.algorithm.state.length, TimeLeft()
        self._length.elapsed = self.snapshots.clock.elapsed
        self.after_round: Callable[[], Awaitable[None]] = self.snapshots.copy_if_behind
        self._joining = JoiningWithState(config, parts, control, self._checkpoints, self.snapshots, begins=begins)
        self.fault_watch.keep_checkpoints = self._keep_checkpoints
        self.partitions = PartitionWatch(control, self.runner.interpreter, prints=parts.task is None)
        self._task_steps: TaskSteps | None = None
        if parts.algorithm.shares_batches and parts.task is not None:
            self._task_steps = self.runner.task_steps = TaskSteps(
                control,
                self.runner,
                self.snapshots,
                self.transport,
                has_common_data=not parts.algorithm.state.different_data,
                may_quantize=parts.algorithm.state.may_quantize,
                min_samples=parts.min_samples,
                is_local=is_local(config.listen) and parts.scenario.network is None,
                ratio=config.compression,
                shapes=parts.shapes,
            )
        self.end = None if parts.task is None else self._make_end()
        self.validator: Validator | None = None if self.end is None else self._make_validator(self.end)
        if isinstance(parts.trainer, Trainer):
            self.health.watch("trainer", parts.trainer.current_work)
            self.health.watch("optimizer", self.runner.current_work)
        if self._checkpoints.are_written:
            self.health.checkpoints = self._checkpoints.health
        self._export(self.runner.interpreter.waits.deadline_seconds, self._fates, self.validator)

    def _make_end(self) -> TaskEnd:
        control, steps = self.control, self._task_steps
        end = TaskEnd(
            self.config, self.parts, control, self.runner, self.partitions, self._end_with_run, self._checkpoints.drain
        )

        def see_records() -> None:
            self.runner.update_view()
            end.changed.set()
            if self.validator is not None:
                self.validator.changed.set()

        control.on_membership, control.neighbors.is_in_use = see_records, end.means.uses
        end.is_behind = lambda: steps is not None and steps.is_behind
        return end

    def _make_validator(self, end: TaskEnd) -> Validator:
        state, master = self.parts.algorithm.state, self.runner.master
        epoch = 0
        if self.config.monitor:  # with private data, this peer assumes that all sites have its size
            epoch = state.length.epoch_samples or self.config.peers * num_train_samples(
                self.config, self.replica.train_data
            )
        need = 0 if self.parts.memory is None else self.parts.memory.host_bytes + master.params.nbytes
        validator = Validator(
            self.config,
            self.replica,
            self.control,
            end,
            progress=lambda: (master.rounds, state.samples_clock, self.snapshots.clock.seconds()),
            snapshot=self.runner.snapshot,
            fail=self._fail,
            epoch_samples=epoch,
            has_memory=need <= VALIDATION_MEMORY * (host_bytes() or math.inf),
        )
        validator.rests, self.monitor.validation = self.monitor.rests, lambda: validator.shown
        end.before_final = validator.before_final
        best = validator.best_model
        self.answer = lambda question: (best if question.startswith(OF_BEST) else end.final_state).answer(question)
        self.health.watch("evaluation", validator.current_work)
        return validator

    @property
    def resumed(self) -> str:
        """The round and the model with which this process continued; "" for a new run."""
        return self._joining.resumed

    @property
    def outcome(self) -> Outcome | None:
        """Describes the final model of a task, if this peer has it."""
        return None if self.end is None else self.end.outcome

    @property
    def replica(self) -> Replica:
        assert self.parts.replica is not None, "the training loop is a script of the user, without a task"
        return self.parts.replica

    # life cycle

    async def run(self, address_book: AddressBook, *, linger: bool = False) -> PeerSummary:
        """Join the run, train until a limit or a call of `request_stop`, and leave the run. Raises Fatal.

        Args:
            linger: Whether the peer stays reachable after its last round until `request_stop`, so that others can fetch the final model.
        """
        control = self.control
        async with self._running():
            if (end := self.end) is None:
                await self._join(address_book, self._checkpoints.found)
            else:
                self._background += map(asyncio.create_task, (end.watch(), end.keep_publishing()))
                await first_of(self._join_task(address_book, end), end.until_missed())
            if not self.stop_reason:
                await self._train()
            if end is not None:
                await self._finish(end)
            if self.validator is not None:
                await self.validator.finish()
            if linger and not self._stop_requested.is_set():
                # Neighbours that still want to exchange vectors get a refusal at once. Otherwise they would wait until their deadlines.
                self.transport.advance(ExchangeKey(AFTER_ALL_ROUNDS, 0))
                control.announce(State.FINISHED, is_complete=self._is_complete)
                self.on_finished()
                await self._stop_requested.wait()
        return self.summary()

    async def _join_task(self, address_book: AddressBook, end: TaskEnd) -> None:
        """Join the run. With private data, also learn the size of an epoch."""
        config = self.config
        size = num_train_samples(config, self.replica.train_data) if config.max_epochs and has_sites(config) else 0
        await self._join(address_book, self._checkpoints.found, end.limits, size)
        if size and not (self._length.epoch_samples or self.stop_reason):
            with suppress(Interrupted):
                total = sum_of_sites(config, self.control, self._joining)
                self._length.epoch_samples = await unless_stopped(self._stop_requested, total)

    async def _finish(self, end: TaskEnd) -> None:
        """Get the final model, if the run is complete."""
        if self.has_own_limit:
            end.leave_at_own_limit()
        elif self.has_reached_limit and not self._stop_requested.is_set():
            with suppress(Interrupted):
                if self._task_steps is not None and not self._was_overtaken:
                    await unless_stopped(self._stop_requested, self._task_steps.finish())
                await unless_stopped(self._stop_requested, end.finish())
        if self._is_complete:
            self.split, self.missing_sites = self.partitions.split(), end.missing_sites()

    async def _train(self) -> None:
        control, trainer, task_steps = self.control, self.parts.trainer, self._task_steps
        self._checkpoints.begin(self.parts.algorithm.state.samples_clock, is_late=self._joining.is_late)
        if self._joining.resumed:
            release_free_memory()  # that of the snapshot
        if self.validator is not None:
            await self.validator.prepare(continues=bool(self._joining.resumed) or self._joining.is_late)
        self._announce_training()
        self.runner.interpreter.origin = time.monotonic()
        trainer.begin()
        for begin in self.on_start:
            begin()
        trainer.start()
        if self.validator is not None:
            self.validator.start()
        self.snapshots.clock.follow()
        if has_replicas(self.config):
            seconds_before = self.snapshots.clock.missed if self._joining.is_late else 0.0
            self._background.append(asyncio.create_task(self.partitions.run(seconds_before)))
        self._set_time_limit()
        following = asyncio.create_task(self._follow_clock())
        try:
            if task_steps is not None:
                await task_steps.begin(len(control.coordination.ready()), is_late=self._joining.is_late)
            await self._run_rounds()
            self._raise_fatal()
        except Stopped:
            self._raise_fatal()
            if task_steps is not None and task_steps.has_ended:
                self._reach_limit(COMPLETE)
        except TaskError as error:
            raise Fatal(ExitCode.TASK, f"peer {self.peer}: {error}") from None
        except RoundBroken as broken:
            self._raise_fatal()
            if not await self._has_left_in_order(broken.peer):
                raise Fatal(ExitCode.LOST, broken.error_message(self.config.algorithm)) from None
            if self.end is not None and self.end.has_begun:
                self._end_with_run(COMPLETE)
            else:
                self._end(f"peer {broken.peer} left, and {self.config.algorithm} needs {broken.needs}")
        finally:
            self.runner.interpreter.cancel_exchanges()
            self.snapshots.end()
            self._ended_at = self._loop.time()
            if task_steps is not None:
                self.newer_peer = task_steps.newer_peer()
            for running in (following, self._time_limit, self._last_round):
                if running is not None:
                    running.cancel()
            with nullcontext() if self.end is None else self.end.busy():
                if self.stop_reason and self._fatal is None:
                    await self._save_at_stop()
                await self._stop_trainer()
            # The trainer has computed the gradients of these samples, but no finished round contains them. Count them as abandoned.
            trainer.revoke(trainer.samples.applied - self.runner.totals.samples)

    async def _run_rounds(self) -> None:
        control, limit = self.control, max_rounds(self.config, self.peer)
        self._check_samples()  # a checkpoint may have reached this limit already
        while (limit is None or control.round < limit) and (not self.stop_reason or self._take_extra_round()):
            control.neighbors.update()
            report = await self.runner.run_round()
            if report is None:
                continue
            if self.parts.algorithm.shares_batches:  # a step has no exchanges that could be dropped
                self.runner.totals.count_alone(control.is_cut_off())
            elif control.coordination.healer is not None and not (report.num_received or report.lost):
                # A repaired graph has no edges to lost peers, so no exchange with them is dropped.
                self.runner.totals.rounds_alone += control.is_cut_off()
            self.edge_rates.add(report.mixed, self._loop.time())
            self.metrics.round(report)
            self.monitor.round(report)
            self._log_refused(report)
            self._log_behind(report.round)
            self.partitions.add(report)
            if self.validator is not None:
                self.validator.round_ended()
            if self._task_steps is not None:
                await self._task_steps.round_ended()
            self._estimate.add(self.seconds(), (control.round, self.parts.algorithm.state.samples_clock))
            self._check_samples()
            if self._checkpoints.are_written:
                self.fault_watch.check()  # before a new checkpoint replaces one that must be kept
            await self._between_rounds(is_last=control.round == limit or bool(self.stop_reason))
            await self.after_round()
        if control.round == limit:
            self._reach_limit(f"{control.round} rounds are done", "max_rounds")

    async def _between_rounds(self, *, is_last: bool) -> None:
        self._position = self.parts.trainer.position
        await self.snapshots.between_rounds(self._checkpoints, is_last=is_last)

    @property
    def _needs_common_round(self) -> bool:
        """Whether the run resumes from a round that all peers have saved. A stop can reach them a round apart, so each saves two."""
        return self.config.closing == "barrier" and self.parts.algorithm.has_rounds and self.num_ready() > 1

    def _take_extra_round(self) -> bool:
        has_ended = self._is_complete or self.has_reached_limit
        is_resumable = self._checkpoints.are_written and self.parts.task is not None and not has_ended
        had, self._had_extra_round = self._had_extra_round, True
        return is_resumable and self._needs_common_round and not (had or self.runner.interpreter.waits.is_stopping)

    async def _save_at_stop(self) -> None:
        """Write a checkpoint of the last finished round, unless it has one."""
        checkpoints, round = self._checkpoints, self.runner.master.rounds
        if not checkpoints.are_written or self._position is None or checkpoints.last_round == round:
            return
        if not self.runner.is_state_whole:
            checkpoints.failed(round, ": the stop cancelled a round that had changed the model", continues=False)
            return
        if self.parts.trainer.local_optimizer is not None:  # the trainer changes its state
            await self._stop_trainer()
        await self.snapshots.between_rounds(checkpoints, is_last=True, position=self._position)

    def _log_refused(self, report: RoundReport) -> None:
        """Log the vectors that have arrived from neighbours in this round, but were not used because they were damaged or too different."""
        for neighbor, reason in report.lost.items():
            if why := _REFUSED.get(reason):
                refused = event("vector-refused", neighbor=neighbor, round=report.round, reason=reason)
                log.warning("peer %d did not mix with peer %d: %s", self.peer, neighbor, why, extra=refused)

    def _log_behind(self, round: int) -> None:
        was_behind, self._was_behind = self._was_behind, self.runner.interpreter.catching_up.is_behind
        if self._was_behind and not was_behind:
            message = "peer %d is far behind; its model does not count until it has caught up with its neighbours"
            log.info(message, self.peer, extra=event("behind", round=round))
        elif was_behind and not self._was_behind:
            log.info("the model of peer %d counts again", self.peer, extra=event("behind-ended", round=round))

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
        if self.parts.algorithm.state.samples_clock >= (limit := self._length.sample_limit):
            self._reach_limit(
                self._length.stop_reason(limit), "max_epochs" if self._length.ends_by_epochs else "max_samples"
            )

    def _progress(self) -> dict[str, float]:
        """Return the `epoch`, the `progress` and the `seconds_left` of a task's run, as far as they are known."""
        counts = self.control.round, self.parts.algorithm.state.samples_clock
        limits = max_rounds(self.config, self.peer) or math.inf, self._length.sample_limit
        seconds, max_seconds = self.snapshots.clock.seconds(), self.config.max_seconds or math.inf
        known = self._estimate.estimate(self.seconds(), counts, limits, seconds, max_seconds)
        return known if (epoch := self._length.epochs(counts[1])) is None else known | {"epoch": epoch}

    async def _follow_clock(self) -> None:
        """Keep the time limit on the run's clock. Never returns."""
        while True:
            await asyncio.sleep(FOLLOW_SECONDS)
            if not self.stop_reason and self.snapshots.clock.follow():
                self._set_time_limit()

    def _set_time_limit(self) -> None:
        if self._time_limit is not None:
            self._time_limit.cancel()
        if self.config.max_seconds is not None:
            seconds = max(self.config.max_seconds - self.snapshots.clock.seconds(), 0.0)
            self._time_limit = self._loop.call_later(seconds, self._reach_time_limit)

    def _reach_time_limit(self) -> None:
        """Handle `--max-seconds`.

        All peers get the model of the peer that ends the run. So a peer with a stale model waits briefly, and then stops only itself.
        """
        steps, reason = self._task_steps, f"{self.config.max_seconds:g} s are over"
        if steps is not None and steps.is_behind and steps.newer_peer() is not None:
            self._time_limit = self._loop.call_later(OLD_MODEL_SECONDS, self._end_with_old_model, reason)
        else:
            self._reach_limit(reason, "max_seconds")

    def _end_with_old_model(self, reason: str) -> None:
        """Stop only this peer. Do nothing if another peer already ended the run, because this one is then getting the final model."""
        if (steps := self._task_steps) is not None and not steps.is_ending:
            self._end(reason)

    def _reach_limit(self, reason: str, option: str = "") -> None:
        """End the training at the limit of an option, or without one because the run is complete."""
        self.has_own_limit = bool(option and not self._is_complete and self.end and self.end.is_own_limit(option))
        self.has_reached_limit, self._is_complete = True, not self.has_own_limit
        self._end(reason)

    def _end_with_run(self, reason: str) -> None:
        if not self.stop_reason:
            self._was_overtaken = True
            self._reach_limit(reason)

    def _end(self, reason: str) -> None:
        """End the training of this peer.

        With checkpoints, the current round first gets some time to finish.
        """
        if not (self._checkpoints.are_written and self.state == "training"):
            super()._end(reason)
        elif self._last_round is None:
            self.stop_reason = self.stop_reason or reason
            self._last_round = self._loop.call_later(LAST_ROUND_SECONDS, self._cancel_last_round)

    def request_stop(self, reason: str, *, is_complete: bool = False, has_failed: bool = False) -> None:
        if self.parts.task is not None and not is_complete:
            self._stopped_at = at = min(self._stopped_at, self._loop.time())
            self._checkpoints.stop_by = at + stopping.CHECKPOINT_SECONDS + self._checkpoint_seconds
            self.monitor.scrape_by = at + stopping.SCRAPE_SECONDS
        if self.validator is not None:
            self.validator.cancel()  # the last round may need the module
        super().request_stop(reason, is_complete=is_complete, has_failed=has_failed)

    @property
    def stop_seconds(self) -> float:
        """How long a task's peer may need from `request_stop` until it has written its checkpoint and its model."""
        return stopping.EXIT_SECONDS + self._checkpoint_seconds + self._write_seconds

    @property
    def _checkpoint_seconds(self) -> float:
        """The time that a slow disk needs for a checkpoint that is being written, and for the last one."""
        return 2 * self.snapshots.typical_bytes / stopping.SLOW_DISK_BYTES * self._checkpoints.are_written

    @property
    def _write_seconds(self) -> float:
        return self.parts.model_bytes / stopping.SLOW_DISK_BYTES

    def _cancel_last_round(self) -> None:
        """Cancel the round now if the state before it can be saved exactly, and otherwise at the deadline."""
        is_exact = self.runner.is_state_whole and self.parts.trainer.local_optimizer is None
        if is_exact or self._position is None or self._checkpoints.last_round == self.runner.master.rounds:
            self._interrupt()
        else:
            self._last_round = self._loop.call_later(LAST_BATCH_SECONDS - LAST_ROUND_SECONDS, self._cut_last_batch)

    def _cut_last_batch(self) -> None:
        if not self.runner.is_state_whole:
            self.runner.cut_batch()
        # The deadlines of a stop grow with the model, and a slow round may use a part of that time.
        more = min(self.runner.totals.typical_round_seconds, self._write_seconds / 2)
        seconds = CHECKPOINT_AT_STOP_SECONDS - LAST_BATCH_SECONDS + more
        self._last_round = self._loop.call_later(seconds, self._interrupt)

    def _interrupt(self) -> None:
        self.runner.request_stop()

    async def _leave(self) -> None:
        await self._stop_trainer()
        if self.end is not None:
            self.end.means.close()
            self.end.means.received = None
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
        usual = min(2 * self.parts.trainer.seconds[0] / max(self._num_passes, 1), self.config.round_timeout)
        longest = max(usual, TRAINER_SECONDS) if self._num_passes else TRAINER_SECONDS
        left = min(self._stopped_at + CHECKPOINT_AT_STOP_SECONDS - self._loop.time(), longest)
        seconds = HUNG_TRAINER_SECONDS if "trainer_hung" in self.health.problems else max(left, HUNG_TRAINER_SECONDS)
        stopped = stopping.detached(self.parts.trainer.stop, seconds)
        if self.validator is not None:
            await self.validator.stop()
        await asyncio.wait([stopped], timeout=2 * seconds)  # a process that hangs in a driver survives SIGKILL
        if not (stopped.done() and stopped.result()):
            stuck = event("trainer-stuck", seconds=seconds)
            log.error("peer %d: the trainer did not stop within %.0f s", self.peer, seconds, extra=stuck)

    # events of the trainer

    def _on_trainer_event(self, event: ChunkEvent) -> None:
        """Handle the end of a chunk, on the thread of the trainer. Wake the event loop only if the chunk can end a round, or has failed."""
        if self._spans is not None:
            self._spans.chunk(event)
        if event.verdict is not None:
            self._num_passes += 1
            carried = event.staleness and event.verdict is Verdict.COUNTED
            self._fates["carried" if carried else _FATES[event.verdict]] += event.num_chunks
        is_awaited = self.config.in_flight == "drain" or event.num_samples >= self.config.batch_size
        if event.quota_done or is_awaited or event.verdict is not Verdict.COUNTED:
            self._loop.call_soon_threadsafe(self._on_chunk, event)

    def _on_chunk(self, event: ChunkEvent) -> None:
        error, name = event.error, f"peer {self.peer}"
        if isinstance(error, GradientWorkerDied):
            self._fail(Fatal(ExitCode.LOST, f"{name}: its trainer process {error}"))
        elif error is not None:
            text = error if isinstance(error, GradientWorkerFailed | TaskError) else describe_error(error)
            self._fail(Fatal(ExitCode.TASK, f"{name}: the task failed: {text}"))
        elif event.nonfinite_in_a_row >= NONFINITE_LIMIT:
            why = f"{event.nonfinite_in_a_row} chunks in a row had NaN or infinite gradients"
            self._fail(Fatal(ExitCode.NONFINITE, f"{name}: {why}; lower --lr or check the data"))
        self.control.state_changed.set()

    # the model and the statistics

    def final_model(self) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Return (the parameters [d], the integer buffers by name) of the run's final model, or else of this peer's replica."""
        return (self.end.model() if self.end else None) or (self.runner.master.params.cpu(), self.parts.integers)

    def load_final_state(self) -> None:
        """After the training, give the replica the state of `final_model`. This blocks. Raises TaskError."""
        integers = final[1] if (final := self.end and self.end.model()) else self.parts.integers
        self.replica.end_training()
        self.replica.load_state_dict(self.end.final_state.state if self.end and self.outcome else {}, integers)

    async def snapshot(self) -> tuple[int, Tensor]:
        return await self.runner.snapshot()

    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None:
        return None if of_script else await self.snapshots.for_other_peer()

    def status(self) -> StatusReply:
        status = super().status()
        status.samples_clock = self.parts.algorithm.state.samples_clock
        status.further.update(self._progress())
        status.is_behind = self.runner.interpreter.catching_up.is_behind
        return status

    def _end_of_training(self) -> PeerEnd | None:
        error = self.split.message if self.split else self.missing_sites
        return PeerEnd("failed", error) if error else super()._end_of_training()

    def _digest(self) -> Digest:
        digest = super()._digest()
        further = {**digest.further, RUN_SECONDS: self.snapshots.clock.seconds()}
        return digest._replace(further=further, **self.runner.awaited_peers())

    def _work(self) -> tuple[Samples, float, float]:
        return self.parts.trainer.samples, *self.parts.trainer.seconds

    def _measure(self) -> Measured:
        algorithm = self.parts.algorithm
        epochs = algorithm.state.length.epochs(algorithm.state.samples_clock)
        return replace(super()._measure(), samples_of_workers=algorithm.samples_of_workers, epochs=epochs)


#: The reasons for which a received vector is not used, each with the text for the log.
_REFUSED = {
    OUTLIER: "their vectors differ too much",
    CORRUPT: "the vector of one of them is damaged or not finite",
}
#: The metric label for each outcome of a chunk.
_FATES = {Verdict.COUNTED: "finished", Verdict.REDO: "redone", Verdict.NONFINITE: "nonfinite"}
