"""The peer of a task. It adds validations, a final model that all peers agree on, and a checkpoint of the last round at a stop."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial

from torch import OutOfMemoryError, Tensor

from grapevine.assembly.events import needs_epochs
from grapevine.assembly.parts import has_sites, num_train_samples
from grapevine.assembly.splitting import warn_about_split
from grapevine.checkpoints.notes import Ending
from grapevine.daemon.base_peer import AddressBook
from grapevine.daemon.control_links import Progress
from grapevine.daemon.joining import Restart, StartRules
from grapevine.daemon.peer import LAST_ROUND_SECONDS, TRAINER_SECONDS, Peer
from grapevine.daemon.run_clock import RunClock
from grapevine.gossip.actions import Action, Stopped
from grapevine.gossip.core.algorithm import RoundBroken
from grapevine.gossip.core.effects import AllReduceGradient, ComputeShard
from grapevine.gossip.partitions import Split
from grapevine.members.outcome import Outcome
from grapevine.members.records import State
from grapevine.members.validation import Validation
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.monitoring.web.cluster_monitor import PeerEnd
from grapevine.options.config import Config
from grapevine.options.request import CHECKPOINT_AT_STOP_SECONDS
from grapevine.system import stopping
from grapevine.system.allocator import release_free_memory
from grapevine.system.event_loop import Interrupted, first_of, unless_stopped
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.host_memory import host_bytes
from grapevine.system.logs import event
from grapevine.system.user_errors import describe_error
from grapevine.tasks.data_claims import DataClaims
from grapevine.tasks.parts import TaskParts, assemble, warm_up
from grapevine.tasks.quorum import Quorum
from grapevine.tasks.site_sizes import sum_of_sites
from grapevine.tasks.snapshots import TaskSnapshots
from grapevine.tasks.task_end import COMPLETE, TaskEnd
from grapevine.tasks.task_events import QUESTION as OF_EVENTS
from grapevine.tasks.task_events import TaskEvents
from grapevine.tasks.task_steps import TaskSteps
from grapevine.tasks.validation.best_model import QUESTION as OF_BEST
from grapevine.tasks.validation.good_model import GoodModel
from grapevine.tasks.validation.last_validation import validate_last
from grapevine.tasks.validation.validator import Validator
from grapevine.training.chunks.gradient_process import GradientWorkerDied, GradientWorkerFailed, lower_priority
from grapevine.training.chunks.trainer import ChunkEvent
from grapevine.training.evaluate import Cancelled, Evaluator
from grapevine.training.rehearsal import rehearse_batches
from grapevine.training.task import TaskError
from grapevine.transport.base import ExchangeKey, Transport
from grapevine.transport.codec import AFTER_ALL_ROUNDS

log = logging.getLogger("grapevine.peer")

#: After a request to stop, a round that has changed the state gets CHECKPOINT_AT_STOP_SECONDS, because no checkpoint is possible without
#: its end. After this time, it no longer waits for its batch, because the trainer may hang.
LAST_BATCH_SECONDS = 15.0
#: How long a peer waits for the thread of a trainer that hangs, or if a stop has no time left.
HUNG_TRAINER_SECONDS = 1.0
#: After its time limit, a peer with a stale model waits this long for the others to end the training, because their clocks differ.
OLD_MODEL_SECONDS = 5.0
#: A peer validates by default if it then needs at most this fraction of its host's memory, without activations, data and libraries.
VALIDATION_MEMORY = 0.7


class TaskPeer(Peer):
    """A peer whose trainer is Grapevine's own training loop. The constructor loads the task, and raises the errors of `assemble`.

    Args:
        begins: See `StartRules`.
        former: See `StartRules`.
        ending: How the training of an earlier process has ended. This one then only gets the final model.
        can_restart: Whether the caller starts a new peer after `run` has raised NewerState. Otherwise a late, newer peer stops.
        restart: That of the exception, for the new peer.
        shares_log: Whether all peers write to one log, so that only one of them warns about the task or a faulty peer.
        on_replica: Gets each validation of this peer's own replica, with `--metrics-eval-every`.

    Attributes:
        end: Agrees on the final model with the other peers.
        has_own_limit: Whether the limit that ended the training was only this peer's, so that the others continue.
        missing_sites: After a complete training, the error message if it lacks the private data of a site.
        newer_peer: After the training, the peer with the newest model if this one has missed steps, for instance because it was idle.
        on_ending: Functions to call once, when the training of the run is over. A limit first gets its checkpoint.
        split: After a complete training, why the peers have no common model. The caller must save the model, and then fail.
    """

    parts: TaskParts
    snapshots: TaskSnapshots
    _events: TaskEvents | None
    _claims: DataClaims | None = None

    def __init__(
        self,
        config: Config,
        peer: int,
        make_transport: Callable[[TaskPeer], Transport],
        *,
        begins: bool = True,
        former: Collection[int] = (),
        ending: Ending | None = None,
        can_restart: bool = False,
        restart: Restart | None = None,
        shares_log: bool = False,
        on_replica: Callable[[Validation], object] = lambda seen: None,
    ) -> None:
        self.needs_all_heartbeats = config.method.shares_batches
        self.has_own_limit, self.missing_sites = False, ""
        self.ending = ending
        self.on_ending: list[Callable[[Ending], object]] = []
        self.newer_peer: int | None = None
        self.split: Split | None = None
        self._shares_log, self._on_replica = shares_log, on_replica
        self._newer_state: Fatal | None = None
        self._gives_way = can_restart and config.resume == "auto"  # a new start or a rollback must stay
        self._had_extra_round = self._was_overtaken = False
        self._num_passes = 0  # only the trainer's thread writes it
        self._stopped_at = math.inf
        self._rehearsed: Mapping[str, float] | None = None
        self._eval_batch_size = config.pass_samples
        self._position: int | None = None  # in the data, after the last round
        self._clock: RunClock | None = None  # a plug-in may read the time in its constructor
        # The parts come first, because they may fork.
        parts = assemble(
            config, peer, self._on_trainer_event, lambda: None if self._clock is None else self._clock.elapsed()
        )
        self.replica = parts.replica
        is_patient = "start_timeout" not in config.model_fields_set
        rules = StartRules(begins, is_patient=is_patient, former=former, has_ended=ending is not None)
        rules = rules._replace(can_restart=can_restart)
        if restart is not None:
            rules = rules._replace(awaited=restart.state, former={*former, *restart.addresses})
        super().__init__(config, parts, make_transport, rules)

    def _make_snapshots(self) -> TaskSnapshots:
        return TaskSnapshots(self.config, self.parts, self.control, self.runner, self._checkpoints, self.seconds)

    def _build(self) -> Validator:
        config, parts, control, runner = self.config, self.parts, self.control, self.runner
        state, master, self._clock = parts.algorithm.state, runner.master, self.snapshots.clock
        self._steps = (
            TaskSteps(config, parts, control, runner, self.snapshots, self._is_trainer_hung)
            if parts.algorithm.shares_batches
            else None
        )
        if parts.ledger is not None:
            self._claims = DataClaims(parts.ledger, control, has_full_rounds=config.closing == "barrier")
        self.on_start.append(self.on_end_ordered)  # the order may have arrived while this peer was joining
        self.on_start.append(self._end_again)
        self._quorum = quorum = Quorum(config, control, self.partitions, self.limits, runner.totals)
        self.snapshots.absences, self.snapshots.inherit_absences = quorum.absences, quorum.inherit
        self.end = TaskEnd(
            *(config, parts, control, runner, self.partitions, self.limits, quorum),
            stop=self._end_with_run,
            drain=self._checkpoints.drain,
            is_behind=lambda: self._steps is not None and self._steps.is_behind,
            is_outdated=lambda: self.joining.is_run_outdated,
            before_final=lambda source, model: self.validator.before_final(source, model),
        )
        good_model = GoodModel(
            self.snapshots, self._checkpoints, control.coordination.members, has_sites=has_sites(config)
        )
        self._events = self.snapshots.events = None
        if parts.events is not None:
            has_steps = parts.algorithm.has_rounds or parts.algorithm.shares_batches
            is_alone = config.peers == 1 and not (config.is_open and self.identity.max_growth)
            is_synchronous = is_alone or (has_steps and (self.end.has_one_model or config.closing == "barrier"))
            self._events = self.snapshots.events = TaskEvents(
                parts.events, control, runner, state, config.round_timeout, is_synchronous=is_synchronous
            )
        epoch = 0
        if config.monitor:  # with private data, this peer assumes that all sites have its size
            epoch = state.length.epoch_samples or config.peers * num_train_samples(config, self.replica.epoch_data)
        self.validator: Validator = Validator(
            *(config, self.replica, control, self.end, quorum, good_model),
            progress=lambda: (master.rounds, state.samples_clock, self.snapshots.clock.seconds()),
            snapshot=runner.snapshot,
            fail=self._fail,
            rests=self.monitor.rests,
            on_replica=self._on_replica,
            transfer_seconds=lambda: runner.totals.transfer_seconds(master.params.nbytes),
            epoch_samples=epoch,
            events=self._events,
            has_memory=parts.memory.training_bytes + master.params.nbytes
            <= VALIDATION_MEMORY * (host_bytes() or math.inf),
        )
        self.monitor.progress = self._progress
        self.validator.listeners.append(
            lambda seen: self.monitor.add_validation(seen, self.snapshots.clock.seconds() - self.seconds())
        )
        self.health.watch("evaluation", self.validator.current_work)
        self.health.watch("trainer", parts.trainer.current_work)
        self.health.watch("optimizer", runner.current_work)
        return self.validator

    def make_evaluator(self) -> Evaluator:
        """Return an evaluator whose losses are comparable with those of the other peers."""
        return Evaluator(self.replica, self.config.eval_samples, self._eval_batch_size)

    # life cycle

    def prepare(self) -> None:
        """Warm up the model, and warn about the task. Call this before the process starts threads. Raises TaskError."""
        config, parts = self.config, self.parts
        checked = warm_up(config, parts)
        if checked is not None and checked.warning:  # the test loss may depend on the batch size too
            self._eval_batch_size = config.batch_size
            self.validator.use_batch_size(config.batch_size)
        self._rehearsed = rehearse_batches(self.replica, parts.algorithm.state.params, config.pass_samples)
        if not (self._shares_log and self.peer):
            warn_about_split(config, checked, parts.shard_samples)
        release_free_memory()  # building and warming up the model has left about two copies of it
        if parts.trainer_kind == "process" and config.algorithm != "shared-batch":
            lower_priority()  # with shared-batch, the trainers wait for this process

    async def run(
        self, address_book: AddressBook, *, linger: Callable[[], Awaitable[object]] | None = None
    ) -> PeerSummary:
        """Join the run, train until a limit or a call of `request_stop`, and leave the run. Raises Fatal.

        Args:
            linger: Awaited after the last round. Meanwhile the peer keeps its links, so that others can fetch its model.
        """
        async with self._running():
            self._background += map(asyncio.create_task, (self.end.watch(), self.end.keep_publishing()))
            if self._rehearsed is not None and not (self._shares_log and self.peer) and not self._checkpoints.found:
                await self.validator.rehearse(self._rehearsed, self.parts.rule)
            await first_of(self._join_run(address_book), self.end.until_missed())
            if not self.stop_reason:
                await self._train()
            await self._finish()
            await self.validator.finish()
            if linger is not None and self.seconds():
                # Neighbours that still want to exchange vectors get a refusal at once. Otherwise they would wait until their deadlines.
                self.transport.advance(ExchangeKey(AFTER_ALL_ROUNDS, 0))
                self.control.announce(State.FINISHED, is_complete=self._is_complete)
                await linger()
        if self._newer_state is not None:
            raise self._newer_state
        return self.summary()

    async def _join_run(self, address_book: AddressBook) -> None:
        """Join the run. With private data, also learn the size of an epoch."""
        config = self.config
        size = num_train_samples(config, self.replica.epoch_data) if has_sites(config) else 0
        counts_epochs = needs_epochs(config, self.parts.rule, self.parts.events)
        fields = {"site_samples": size if config.max_epochs or counts_epochs else 0}
        await self._join(address_book, self._checkpoints.offer, self.limits.own, **fields)
        members = self.control.coordination.members
        if self.stop_reason or not (
            has_sites(config)
            and (counts_epochs or any(each.member.limits.max_epochs for each in members.held.values()))
        ):
            return
        if not config.max_epochs:
            self.control.announce(members.own.state, site_samples=size, revision=members.own.revision + 1)
        self.limits.update()
        if (counts_epochs or self.limits.applied.max_epochs) and not self._length.epoch_samples:
            with suppress(Interrupted):
                total = sum_of_sites(config, self.control, self.joining)
                self._length.epoch_samples = await unless_stopped(self._stop_requested, total)

    async def _finish(self) -> None:
        """Get the final model, if the run is complete."""
        if self.has_own_limit:
            self.end.leave_at_own_limit()
        elif self.has_reached_limit and not self._stop_requested.is_set():
            self._report_ending()
            with suppress(Interrupted):
                if self._steps is not None and not self._was_overtaken:
                    await unless_stopped(self._stop_requested, self._steps.finish())
                await unless_stopped(self._stop_requested, self.end.finish())
        if self._is_complete:
            self.split, self.missing_sites = self.partitions.split(), self.end.missing_sites()

    async def _leave(self) -> None:
        await self._stop_trainer()
        self.end.means.close()
        self.end.means.received = None
        await super()._leave()

    # the rounds

    async def _before_training(self) -> None:
        if self.limits.applied.lengths() != self.limits.own.lengths():  # most peers extend the run
            self.ending = None
        self._quorum.inherit(self.snapshots.restored_absences)
        await self.validator.prepare(continues=bool(self.joining.resumed) or self.joining.is_late)
        if self._claims is not None:
            config, algorithm = self.config, self.parts.algorithm
            full_rounds = self.parts.trainer.samples_in(self.runner.master.rounds)
            estimate = full_rounds if algorithm.has_rounds else algorithm.state.samples_clock // config.peers
            self.parts.trainer.seek(self._claims.begin(self.snapshots.saved_position, estimate))

    async def _run_rounds(self) -> None:
        self.validator.start()
        claiming = None if self._claims is None else asyncio.create_task(self._claims.run())
        try:
            if self._steps is not None:
                await self._steps.begin(self.num_ready(), is_late=self.joining.is_late)
            await super()._run_rounds()
        except Stopped:
            if self._fatal is None and self._steps is not None and self._steps.has_ended:
                self._reach_limit(COMPLETE)
        except TaskError as error:
            raise Fatal(ExitCode.TASK, f"peer {self.peer}: {error}") from None
        except OutOfMemoryError:
            advice = "use an optimizer with less state, or a device with more memory"
            raise Fatal(
                ExitCode.TASK, f"peer {self.peer}: its device has no memory left for the round; {advice}"
            ) from None
        finally:
            if self._claims is not None and claiming is not None:
                claiming.cancel()
                self._claims.end(self.parts.trainer.position)

    async def _before_round(self) -> bool:
        def should_stop() -> bool:
            return bool(self.stop_reason or self._fatal or self.runner.interpreter.waits.is_stopping)

        if self._claims is not None:
            self._claims.see_claims()
        return self._events is None or await self._events.before_round(should_stop, self._is_trainer_hung)

    def _is_trainer_hung(self) -> bool:
        return "trainer_hung" in self.health.problems

    async def _end_last_epoch(self) -> None:
        """Deliver the last events of a complete run. Raises Fatal."""
        if self._events is None or not self._is_complete or self._fatal is not None or self._is_trainer_hung():
            return
        evaluator = None if self._steps is not None and self._steps.is_behind else self.make_evaluator()
        seconds, count = self.validator.seconds
        validate = partial(validate_last, self.runner.snapshot, self.config.round_timeout, seconds / max(count, 1))
        try:
            await self._events.finish(
                evaluator, lambda: self._stopped_at < math.inf, self.replica.end_training, validate
            )
        except TaskError as error:
            raise Fatal(ExitCode.TASK, f"peer {self.peer}: {error}") from None
        except Cancelled:
            message = "peer %d was stopped in its last validation, so it has not called the hooks of the last epoch"
            log.warning(message, self.peer, extra=event("validation-skipped"))

    async def _execute(self, action: Action) -> object:
        if self._steps is not None and isinstance(action, ComputeShard):
            return self._steps.take_part(action)
        if self._steps is not None and isinstance(action, AllReduceGradient):
            return await self._steps.all_reduce(action)
        return await super()._execute(action)

    async def _after_round(self) -> None:
        self.validator.round_ended()
        if self._steps is not None:
            await self._steps.round_ended()
        await self._check_batch_norm()

    async def _check_batch_norm(self) -> None:
        """Raise Fatal if the data of this private site are too different for BatchNorm."""
        if (norms := self.parts.norms) is None:
            return
        master = self.runner.master

        def end_round() -> str:
            with master.lock:
                return norms.end_round(master.params)

        norms.set_company(self.num_ready() > 1)
        if norms.is_open and (problem := await self.runner.off_loop(end_round)):
            self.control.announce(self.control.coordination.members.own.state, has_shift=True)
            raise Fatal(ExitCode.CONFIG, f"peer {self.peer}: {problem}")
        self._follow_shifted_site()

    def _follow_shifted_site(self) -> None:
        """Stop with a site that has found a shift, because the model would lack its data."""
        if (norms := self.parts.norms) is None or self.state != "training" or self.stop_reason:
            return
        records = self.control.coordination.members.held.values()
        if (problem := norms.confirm()) and any(each.member.has_shift for each in records):
            self._fail(Fatal(ExitCode.CONFIG, f"peer {self.peer}: {problem}"))

    async def _between_rounds(self, *, is_last: bool) -> None:
        self._position = self.parts.trainer.position
        await self.snapshots.between_rounds(is_last=is_last)
        await self.snapshots.copy_if_behind()

    async def _after_training(self) -> None:
        if self._steps is not None:
            self.newer_peer = self._steps.newer_peer()
        self.replica.is_trained = True
        with self.end.busy():
            if self.stop_reason and self._fatal is None:
                await self._save_at_stop()
            await self._stop_trainer()
            await self._end_last_epoch()

    def _on_trainer_event(self, event: ChunkEvent) -> None:
        self._num_passes += event.verdict is not None
        super()._on_trainer_event(event)

    def _on_chunk(self, event: ChunkEvent) -> None:
        if isinstance(error := event.error, GradientWorkerDied):
            self._fail(Fatal(ExitCode.LOST, f"peer {self.peer}: its trainer process {error}"))
        elif error is not None:
            text = error if isinstance(error, GradientWorkerFailed | TaskError) else describe_error(error)
            self._fail(Fatal(ExitCode.TASK, f"peer {self.peer}: the task failed: {text}"))
        super()._on_chunk(event)

    # limits

    def _reach_limit(self, reason: str, option: str = "") -> None:
        self.has_own_limit = bool(option and not self._is_complete and self.end.is_own_limit(option))
        self.has_reached_limit, self._is_complete = True, not self.has_own_limit
        self._end(reason + ", the limit of the run" * bool(option and self.limits.is_outvoted(option)))

    def _reach_time_limit(self) -> None:
        """All peers get the model of the peer that ends the run. So a peer with a stale model waits briefly, and then stops only itself."""
        if (steps := self._steps) is not None and steps.is_behind and steps.newer_peer() is not None:
            self._time_limit = self._loop.call_later(OLD_MODEL_SECONDS, self._end_with_old_model, steps)
        else:
            super()._reach_time_limit()

    def _end_with_old_model(self, steps: TaskSteps) -> None:
        if not steps.is_ending:  # otherwise this peer is getting the final model
            self._end(f"{self.limits.applied.max_seconds:g} s are over")

    def _end_without(self, broken: RoundBroken) -> None:
        if self.end.has_begun:
            self._end_with_run(COMPLETE)
        else:
            super()._end_without(broken)

    def _end_with_run(self, reason: str) -> None:
        if not self.stop_reason:
            self._was_overtaken = True
            self._reach_limit(reason)

    def on_end_ordered(self) -> None:
        """End the training as at a limit. A peer with a stale model waits for the final one instead."""
        is_stale = self._steps is not None and self._steps.is_behind and self._steps.newer_peer() is not None
        if self.control.evictions.end is not None and self.state == "training" and not (self.stop_reason or is_stale):
            self._reach_limit("the operator has ended the run")
            self._report_ending()

    def _report_ending(self) -> None:
        ending = Ending(self.stop_reason, 1 + len(self._reachable()))
        while self.on_ending:
            self.on_ending.pop()(ending)

    def _end_again(self) -> None:
        """End the training before its first round if it has ended before a restart, and has not been extended."""
        if self.ending is not None:
            self._reach_limit(self.ending.reason)

    # a request to stop

    def request_stop(self, reason: str, *, is_complete: bool = False, has_failed: bool = False) -> None:
        if self._newer_state is not None:  # it must not start again
            self._newer_state = Fatal(ExitCode.INCOMPLETE, f"{self._newer_state.message}; repeat the command to get it")
        if not is_complete:
            self._stopped_at = at = min(self._stopped_at, self._loop.time())
            self._checkpoints.stop_by = at + stopping.CHECKPOINT_SECONDS + self._checkpoint_seconds
            self.monitor.scrape_by = at + stopping.SCRAPE_SECONDS
        self.validator.cancel()  # the last round may need the module
        super().request_stop(reason, is_complete=is_complete, has_failed=has_failed)

    @property
    def stop_seconds(self) -> float:
        """How long the peer may need from `request_stop` until it has written its checkpoint and its model."""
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

    def _take_extra_round(self) -> bool:
        is_resumable = self._checkpoints.are_written and not (self._is_complete or self.has_reached_limit)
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
        await self.snapshots.between_rounds(is_last=True, position=self._position)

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
        await self.validator.stop()
        await asyncio.wait([stopped], timeout=2 * seconds)  # a process that hangs in a driver survives SIGKILL
        if not (stopped.done() and stopped.result()):
            stuck = event("trainer-stuck", seconds=seconds)
            log.error("peer %d: the trainer did not stop within %.0f s", self.peer, seconds, extra=stuck)

    # other peers

    def on_membership(self) -> None:
        super().on_membership()
        self._give_way()
        self._quorum.see()
        self._follow_shifted_site()
        self.end.changed.set()
        self.validator.on_membership()
        if self._events is not None:
            self._events.on_membership()

    def _give_way(self) -> None:
        """Leave the run without a result if a late peer has a newer state. `run` then raises NewerState."""
        if not self._gives_way or self.state not in ("training", "finished") or self._stop_requested.is_set():
            return
        if (newer := self._find_newer_state(has_one_model=self.end.has_one_model)) is not None:
            self.request_stop(f"peer {newer.holder} has a newer state")
            self._is_complete, self._newer_state = False, newer

    def uses_link(self, peer: int) -> bool:
        return self.end.means.uses(peer)

    async def answer(self, question: bytes) -> Tensor | None:
        if question.startswith(OF_EVENTS):
            return None if self._events is None else await self._events.answer(question)
        asked = self.validator.best_model if question.startswith(OF_BEST) else self.end.final_state
        return await asked.answer(question)

    # the model and the statistics

    def own_model(self) -> Tensor:
        """Return this peer's replica [d] after the training, as the run validates and saves it. It need not be a copy."""
        return self.parts.algorithm.state.evaluated(self.runner.master.params, 0)

    def final_model(self) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Return (the parameters [d], the integer buffers by name) of the run's final model, or else of this peer's replica."""
        return self.end.model() or (self.own_model().cpu(), self.replica.integers)

    def load_final_state(self) -> None:
        """After the training, give the replica the state of `final_model`. This blocks. Raises TaskError."""
        integers = final[1] if (final := self.end.model()) else self.replica.integers
        self.replica.end_training()
        self.replica.load_state_dict(self.end.final_state.state if self.outcome else {}, integers)

    @property
    def outcome(self) -> Outcome | None:
        """Describes the final model, if this peer has it."""
        return self.end.outcome

    def _end_of_training(self) -> PeerEnd | None:
        error = self.split.message if self.split else self.missing_sites
        return PeerEnd("failed", error) if error else super()._end_of_training()

    def _is_repeating(self) -> bool:
        return self._shares_log and any(j < self.peer for j in self.control.coordination.connected())

    def _sharding(self) -> Progress:
        progress = Progress() if self._steps is None else self._steps.progress()
        return progress if self.config.peers > 1 else progress._replace(gain=0.0)

    def _progress(self) -> dict[str, float]:
        return super()._progress() | self.validator.best_progress(*self.run_counts)

    def _validation(self) -> Validation | None:
        return self.validator.shown
