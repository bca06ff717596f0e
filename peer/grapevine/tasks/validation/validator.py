"""The periodic validation of a task, which feeds the terminal, the web page, the report, the trackers and the metrics.

One peer, usually that with the lowest id, evaluates the model of the run on the test set, and publishes the result in its record. So all
peers show the same values. That model is the mean of all replicas, or the peer's own replica if the algorithm has only one model. The
other peers keep training. If that peer is lost, the next one takes over.

Every validation is shown, but only those of the run's model count (tasks/quorum.py). They select the checkpoint that is kept
(good_model.py). With `--monitor`, the evaluating peer saves each such model that is the best so far (best_model.py). For early stopping, it
declares the last one the final model, which ends the training of all peers (tasks/task_end.py).
"""

import asyncio
import logging
import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Final

from torch import Tensor

from grapevine.assembly.parts import has_sites
from grapevine.balancing.evaluation_pace import MIN_PAUSE, Pace, pause_after
from grapevine.daemon.control_links import Change, ControlLinks
from grapevine.gossip.ending import is_hung
from grapevine.members.digest import MAX_COUNT
from grapevine.members.outcome import Outcome
from grapevine.members.records import State
from grapevine.members.validation import MEAN, REPLICA, Best, Validation
from grapevine.members.validation_log import Entry
from grapevine.monitoring.report.divergence import has_collapsed
from grapevine.options.config import Config
from grapevine.system.event_loop import IsCancelled
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.user_errors import describe_error
from grapevine.tasks.quorum import Quorum
from grapevine.tasks.task_end import TaskEnd
from grapevine.tasks.task_events import TaskEvents
from grapevine.tasks.validation.best_model import RETRY_SECONDS, BestModel
from grapevine.tasks.validation.evaluation import STOP_SECONDS, EvaluationThread
from grapevine.tasks.validation.good_model import GoodModel
from grapevine.training.evaluate import Cancelled, Evaluator
from grapevine.training.lost_changes import LostChange
from grapevine.training.model.replica import Replica
from grapevine.training.rehearsal import rehearse_metrics
from grapevine.training.step.schedulers import monitored
from grapevine.training.step.update_rules import OwnRule
from grapevine.training.task import TaskError, overrides

log = logging.getLogger("grapevine.evaluation")

#: If the first mean would take longer than this, the default validations use a replica, and leave the links to the training.
GATHER_SECONDS: Final = 5.0
#: The rehearsal of `Task.evaluate` is interrupted after this time.
REHEARSAL_SECONDS: Final = 2.0


class Validator:
    """One peer's part in the validations of a task.

    Args:
        progress: Returns the rounds of this peer, the samples of the cluster, and the seconds of the run.
        snapshot: Returns the number of finished rounds and a copy [d] of this peer's replica.
        fail: Ends the training with an error.
        rests: Returns whether a peer is idle, so that its replica is old.
        on_replica: Gets all new values of `of_replica`.
        transfer_seconds: Returns how long the gossip's slowest link would need for the model.
        epoch_samples: The samples of an epoch, or 0 if that is unknown.
        events: Given if the task has events. It then decides when the validations of its log are due.
        has_memory: Whether the host has room for the copies of the model in a validation. Otherwise only an option causes one.

    Attributes:
        newest: The latest validation of the run's model, by any peer.
        of_replica: The latest one of this peer's replica, with `--metrics-eval-every`.
        best_model: Has the best validation and its file.
        seconds: The total duration of this peer's evaluations, and their number.
        listeners: Each gets all new values of `newest`.
    """

    def __init__(
        self,
        config: Config,
        replica: Replica,
        control: ControlLinks,
        end: TaskEnd,
        quorum: Quorum,
        good_model: GoodModel,
        *,
        progress: Callable[[], tuple[int, int, float]],
        snapshot: Callable[[], Awaitable[tuple[int, Tensor]]],
        fail: Callable[[Fatal], None],
        rests: Callable[[int], bool],
        on_replica: Callable[[Validation], object],
        transfer_seconds: Callable[[], float],
        epoch_samples: int,
        has_memory: bool,
        events: TaskEvents | None = None,
    ) -> None:
        self.newest: Validation | None = None
        self.of_replica: Validation | None = None
        self.best_model = BestModel(config, replica, control)
        self.good_model, self._quorum = good_model, quorum
        self.seconds = (0.0, 0)
        self.listeners: list[Callable[[Validation], object]] = []
        self.rests, self._on_replica, self._transfer_seconds = rests, on_replica, transfer_seconds
        self.changed, self._records_changed = Change(), Change()
        self.thread = EvaluationThread()
        self._config, self._replica, self._control, self._end = config, replica, control, end
        self._progress, self._snapshot, self._fail, self._epoch_samples = progress, snapshot, fail, epoch_samples
        self._evaluator = Evaluator(replica, config.eval_samples, config.pass_samples)
        self._loop, self._pace = asyncio.get_running_loop(), Pace(4 * replica.model.layout.dim)
        self._has_gathered = self._has_slow_links = self._has_objected = False
        self._final_competes = True
        self._events = events if events is not None and events.events.gets_validations else None
        if events is not None:
            events.on_due, events.is_evaluating = self.changed.set, lambda: self.thread.current_work() is not None
        self._is_automatic = config.eval_steps is None and has_memory
        self._due_at = self._next_position = math.inf
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping: asyncio.Task[None] | None = None
        if config.early_stopping_patience and not (config.eval_steps or epoch_samples):
            message = "--early-stopping-patience counts epochs, but the training set has no length; add --eval-steps"
            raise Fatal(ExitCode.CONFIG, message)

    @property
    def shown(self) -> Validation | None:
        """The validation for the metrics and the web page of this peer."""
        return self.of_replica if self._config.metrics_eval_every else self.newest

    @property
    def best(self) -> Best | None:
        return self.best_model.best

    def best_progress(self, round_now: int, samples: int) -> dict[str, float]:
        """Return the values of `BestProgress` in monitoring/terminal/progress.py that are known at this round and sample clock."""
        if (best := self.best) is None:
            return {}
        known = {"best_value": best.value, "best_round": best.round}
        if (patience := self._config.early_stopping_patience) and self.newest is not None:
            end = round(self._position(best.improved_round, best.improved_samples)) + patience
            left = end - math.floor(self._position(self.newest.round, self.newest.samples))
            known["patience_left"] = min(max(left, 0), patience)
            if now := self._position(round_now, samples):
                known["patience_seconds"] = max(end - now, 0.0) * self._progress()[2] / now
        return known

    def current_work(self) -> int | None:
        """Return a number that changes with each batch, or None between evaluations."""
        return None if (work := self.thread.current_work()) is None else work + self._evaluator.num_batches

    # life cycle

    def use_batch_size(self, size: int) -> None:
        """Evaluate as a host with this batch size does. Call this before the first evaluation."""
        self._evaluator = Evaluator(self._replica, self._config.eval_samples, size)

    async def rehearse(self, values: Mapping[str, float], rule: OwnRule | None) -> None:
        """Call `Task.evaluate` briefly, and look for the monitored metrics among its results and these `values`. Raises Fatal."""
        metrics: Mapping[str, float] | None = {}
        try:
            if overrides(self._replica.task, "evaluate"):
                metrics, model, overdue = None, (await self._snapshot())[1], threading.Event()
                self._loop.call_later(REHEARSAL_SECONDS, overdue.set)
                with suppress(TimeoutError):
                    async with asyncio.timeout(2 * REHEARSAL_SECONDS):
                        if self._config.eval_steps != 0:
                            metrics = await self.thread.run(
                                lambda _: rehearse_metrics(self._replica, model, overdue.is_set)
                            )
            if metrics is not None:
                seen = self._begin(REPLICA, 0, 0)._replace(accuracy=values.get("accuracy"), metrics=(*metrics.items(),))
                if self._config.monitor:
                    self.best_model.monitored(seen)
                for each in rule.schedulers.plateaus if rule else ():
                    monitored(each, seen.values())
        except TaskError as error:
            raise Fatal(ExitCode.CONFIG, str(error)) from None

    async def prepare(self, *, continues: bool) -> None:
        """Find the best model so far if the run `continues`. Call this before the peer announces its training."""
        if self._config.checkpoint is not None or self._config.monitor:
            await self.best_model.begin(continues=continues)
        self._read_records()

    def start(self) -> None:
        if self._config.eval_steps is None and not (self._is_automatic or self._config.monitor or self._events):
            message = "peer %d makes no periodic validations, because its host has little memory; to make them, set --eval-steps"
            log.warning(message, self._control.peer, extra=event("validation-skipped"))
        self._schedule()
        self._tasks.append(asyncio.create_task(self._until_error(self._keep_validating), name="validation"))
        if self._config.monitor:
            self._tasks.append(asyncio.create_task(self._keep_backup(), name="copy of the best model"))
        if self._events is not None:
            self._tasks.append(
                asyncio.create_task(self._until_error(self._events.keep_following), name="copy of the validations")
            )
        if self._config.metrics_eval_every:
            self._tasks.append(asyncio.create_task(self._until_error(self._keep_evaluating_replica), name="evaluation"))

    def on_membership(self) -> None:
        self.changed.set()
        self._records_changed.set()

    def round_ended(self) -> None:
        if self._position(*self._progress()[:2]) >= self._next_position:
            self.changed.set()

    def cancel(self) -> None:
        """Stop evaluating. A long `Task.evaluate` is abandoned after a short time, because the last round may need the module."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            self._stopping = asyncio.create_task(self.thread.stop(), name="end of the evaluation")

    async def stop(self) -> None:
        """Stop evaluating, and wait briefly for the current evaluation. Idempotent."""
        self.cancel()
        if self._stopping is not None:
            await self._stopping
            self._read_records()

    async def finish(self) -> None:
        """After the training, read the last results of the others, and check the file of the best model."""
        self._read_records()
        await self.best_model.check_file()
        await self.good_model.finish(STOP_SECONDS)

    async def before_final(self, neighbor: int | None, model: Tensor | None) -> bool:
        """Get the best model before this peer accepts the final one [d], which comes from `neighbor` or from this peer.

        Other sites can't compare the final model with the earlier ones, so their judge does that for them now. Return whether it has
        found a collapse.
        """
        best_model, has_collapsed = self.best_model, False
        best_model.is_final = False
        self._read_records()
        if self._config.monitor:
            await best_model.copy(neighbor)
        best_model.is_final = True
        self._final_competes = not has_sites(self._config)
        is_judge = model is not None and neighbor is None and self._quorum.final_judge() == self._control.peer
        if is_judge and (self._config.monitor or self.good_model.lowest):
            assert model is not None
            counts = not self._quorum.objection(self._end.summands, is_final=True)
            judge = partial(self._judge_final, model[: self._replica.model.layout.dim], counts=counts)
            with suppress(TimeoutError, TaskError, Fatal):  # the validation after the run reports errors
                async with asyncio.timeout(self._config.round_timeout):
                    has_collapsed = await self.thread.run(judge)
        self._read_records()
        return has_collapsed

    def _judge_final(self, model: Tensor, cancelled: IsCancelled, *, counts: bool) -> bool:
        begun, best = self._begin(MEAN, *self._progress()[:2]), self.best
        competes = bool(self._config.monitor) and (counts or best is None or begun.has_more_sites(best))
        seen = self._evaluate(model, begun, cancelled, competes=competes)
        return self.has_collapsed(model, seen, cancelled)

    def validate_final(
        self, model: Tensor, round: int, samples: int, cancelled: IsCancelled, *, is_of_run: bool = True
    ) -> Validation:
        """Evaluate the model [d] that this peer saves, which may be the best one. This blocks. Raises TaskError, Fatal and Cancelled."""
        competes = bool(self._config.monitor) and is_of_run and self._quorum.is_healthy and self._final_competes
        is_mean = not self._end.has_one_model and self._end.outcome is not None and self._end.outcome.num_peers > 1
        return self._evaluate(
            model, self._begin(MEAN if is_mean else REPLICA, round, samples), cancelled, competes=competes
        )

    def has_collapsed(self, model: Tensor, seen: Validation, cancelled: IsCancelled) -> bool:
        """Return whether a validated model [d] has lost most of the run's gain. This blocks. Raises TaskError and Cancelled."""
        lowest, best, evaluator = self.good_model.lowest, self.best, self._evaluator
        is_best = best is not None and (best.round, best.samples) == (seen.round, seen.samples)
        if lowest is None or is_best or not self._quorum.is_healthy:
            return False
        batches, untrained = (
            self._quorum.losses,
            (partial(evaluator.untrained_loss, cancelled), partial(evaluator.untrained_loss_now, cancelled)),
        )
        with _errors_of_task():
            if seen.is_comparable(lowest) or not has_sites(self._config):
                return has_collapsed(
                    lowest, (seen.loss, seen.accuracy), partial(evaluator.loss, model, cancelled), *untrained
                )
            # The good validation is of another site, or lacks some, so this one can compare only its batch losses.
            lowest = lowest._replace(loss=batches.lowest_own, accuracy=None)
            return batches.has_relapsed and has_collapsed(lowest, (batches.own, None), lambda: batches.own, *untrained)

    # the periodic validation

    async def _until_error(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Fatal as fatal:
            self._fail(fatal)
        except (TaskError, RuntimeError, MemoryError) as error:
            if self._config.monitor or self._events or isinstance(error, LostChange):
                self._fail(Fatal(ExitCode.TASK, f"peer {self._control.peer}: {error}"))
            else:
                message = "peer %d continues without validation: %s"
                log.error(message, self._control.peer, error, extra=event("validation-failed"))

    async def _keep_validating(self) -> None:
        while True:
            self._read_records()
            has_interval_ended = self._position(*self._progress()[:2]) >= self._next_position
            if self._events is not None:
                has_interval_ended = self._events.awaits_entry
            is_due = has_interval_ended or self._loop.time() >= self._due_at
            if not (is_due and self._is_validator()):
                await self.changed.next(MIN_PAUSE / 4 if is_due else self._due_at - self._loop.time())
                continue
            if has_interval_ended and self._events is not None and self._events.skip_if_needless():
                continue
            began = self._loop.time()
            with self._announced():
                has_finished = await self._validate(None if has_interval_ended else self._pace.limit)
            if has_finished:
                self._pace.finished(self._loop.time() - began, self._progress()[2])
                self._schedule()
            else:
                self._pace.interrupted(self._loop.time() - began)
                self._due_at = self._loop.time() + self._pace.pause
                self._check_duration()

    async def _keep_backup(self) -> None:
        while True:
            self._read_records()
            if not self.best_model.needs_backup:
                await self._records_changed.next(RETRY_SECONDS)
            elif not await self.best_model.copy():
                await asyncio.sleep(RETRY_SECONDS)

    @contextmanager
    def _announced(self) -> Iterator[None]:
        """Keep the others from taking over the validation of a peer that computes no shards meanwhile, or for which they wait."""
        control, members = self._control, self._control.coordination.members
        if self._config.method.shares_batches or (self._events is not None and self._events.is_synchronous):
            control.announce(members.own.state, is_validating=True)
        try:
            yield
        finally:
            if members.own.is_validating and members.own.state is State.TRAINING:
                control.announce(State.TRAINING, is_validating=False)

    def _check_duration(self) -> None:
        """Give up on an `evaluate()` that would keep the module until the other peers time out."""
        longest = self._config.round_timeout / 2
        has_others = self._config.peers > 1 or self._config.is_open
        if (self._pace.limit or 0.0) > longest and has_others and overrides(self._replica.task, "evaluate"):
            self._pace.pause = self._due_at = math.inf
            message = "a validation takes too long to run by default; to run it regularly, set --eval-steps"
            log.warning(message, extra=event("validation-skipped"))

    async def _validate(self, limit: float | None) -> bool:
        """Make one validation, whose evaluation may take `limit` seconds. Return whether it has finished."""
        begun, last = self._begin(REPLICA, *self._progress()[:2]), self.newest
        is_event = self._events is not None and self._events.awaits_entry and limit is None
        model, outcome = await self._model()
        self._quorum.check_loss()
        # With IID data, a replica is a fair sample of the run's model. No option that selects a model uses one.
        counts = self._config.is_iid and self._quorum.is_healthy if outcome is None else self._counts(begun.round)
        begun = begun._replace(counts=counts)
        competes = bool(self._config.monitor) and begun.counts
        if outcome is not None and outcome.num_peers > 1 and not self._end.has_one_model:
            begun = begun._replace(model=MEAN)
        vector, overdue = model[: self._replica.model.layout.dim], None if limit is None else threading.Event()
        if overdue is not None:
            self._loop.call_later(limit or 0.0, overdue.set)
        try:
            seen = await self.thread.run(partial(self._evaluate, vector, begun, competes=competes, overdue=overdue))
        except Cancelled:
            return False
        if not (may_stop := seen.counts or self._quorum.is_overdue):
            self.best_model.postpone(last, seen)
        self._show(seen)
        if self._events is not None and is_event:
            values = (*seen.shortened().values().items(),) if seen.counts else ()
            self._events.append(
                Entry(seen.samples, seen.round, outcome.num_peers if outcome and seen.counts else 0, values)
            )
        state = self._control.coordination.members.own.state
        self._control.announce(state, validation=seen.shortened(), best=self.best, kept=self.best_model.kept)
        if outcome is not None and may_stop and self.best_model.monitor.should_stop(self.best, seen, self._position):
            has_collapsed = has_sites(self._config) and await self.thread.run(partial(self.has_collapsed, vector, seen))
            outcome = outcome._replace(is_stopped_early=True, seconds=seen.seconds, has_collapsed=has_collapsed)
            await self._end.stop_with(model, outcome)
        return True

    def _counts(self, round: int) -> bool:
        """Return whether the model that this peer has just gathered is the run's. Warn at the first one that is not."""
        objection = self._quorum.objection(self._end.summands)
        if objection and self._config.monitor and not self._has_objected:
            message = "from round %d on, validations set neither the best model nor the patience for now: %s"
            judge, fields = self._quorum.judge(), event("validation-not-counted", round=round)
            if judge not in (None, self._control.peer, *self._control.coordination.connected()):
                fields = event("validator-absent", member=judge)
            log.warning(message, round, objection, extra=fields)
        self._has_objected = bool(objection)
        return not objection

    async def _model(self) -> tuple[Tensor, Outcome | None]:
        """Return the run's model and its description. If the links are too slow for that by default, return this peer's replica."""
        is_optional = not (self._config.monitor or self._config.eval_steps or self._end.has_one_model or self._events)
        is_optional = is_optional and not self._has_gathered
        # The pieces of an abandoned mean would still occupy the link.
        if not (self._has_slow_links or (is_optional and self._transfer_seconds() > GATHER_SECONDS)):
            with suppress(TimeoutError):
                async with asyncio.timeout(GATHER_SECONDS if is_optional else None):
                    found = await self._end.current_model()
                self._has_gathered = True
                return found
            self._has_slow_links = True
        return (await self._snapshot())[1], None

    async def _keep_evaluating_replica(self) -> None:
        pause = every = self._config.metrics_eval_every
        while True:
            await asyncio.sleep(pause)
            round, model = await self._snapshot()
            began, held = self._loop.time(), self._evaluator.held_seconds
            begun = self._begin(REPLICA, round, self._progress()[1])
            self.of_replica = await self.thread.run(partial(self._evaluate, model, begun))
            del model
            self._on_replica(self.of_replica)
            pause = pause_after(self._loop.time() - began, self._evaluator.held_seconds - held, every)

    def _begin(self, kind: str, round: int, samples: int) -> Validation:
        """Return a validation without its results."""
        number = 1 if self.newest is None else min(self.newest.number + 1, MAX_COUNT)
        begun = Validation(number, self._control.peer, kind, round, samples, self._progress()[2], math.nan, None)
        return begun._replace(num_sites=self._quorum.num_sites)

    def _evaluate(
        self,
        model: Tensor,
        begun: Validation,
        cancelled: IsCancelled,
        *,
        competes: bool = False,
        overdue: threading.Event | None = None,
    ) -> Validation:
        """Evaluate a model [d] on this thread. If it `competes`, save it if it is the best one. `overdue` ends only the evaluation."""

        def should_end() -> bool:
            return cancelled() or (overdue is not None and overdue.is_set())

        began = time.monotonic()
        # The training must not change the state outside the vector, such as an EMA teacher, before the file is written.
        with self._evaluator.exclusive(should_end) if competes else nullcontext():
            with _errors_of_task():
                result = self._evaluator.evaluate(model, should_end, may_interrupt=overdue is not None)
            seen = begun._replace(loss=result.loss, accuracy=result.accuracy, metrics=(*result.metrics.items(),))
            self.seconds = self.seconds[0] + time.monotonic() - began, self.seconds[1] + 1
            if competes:
                self.best_model.keep_if_best(model, seen)
        return seen

    # the records of the other peers

    def _read_records(self) -> None:
        """Take over the newest validation and the best model from the records. Each peer repeats the latter in its own."""
        members = self._control.coordination.members
        records = [held.member for held in members.held.values()]
        if self._config.monitor:
            self.best_model.read_records()
        published = (each.validation for each in records if each.validation is not None)
        newest = max(published, key=lambda each: (each.number, -each.peer), default=None)
        if newest is not None and (self.newest is None or newest.number > self.newest.number):
            self._show(newest)
            self._quorum.check_loss()
            self._schedule()
        judged = self.best or self.good_model.lowest
        own, kept, self._quorum.judged = members.own, self.best_model.kept, judged
        is_replaced = own.validation is not None and newest is not None and own.validation.number < newest.number
        if ((own.best, own.kept) != (self.best, kept) or is_replaced) and own.state <= State.FINISHED:
            self._control.announce(
                own.state, best=self.best, kept=kept, validation=None if is_replaced else own.validation
            )

    def _show(self, seen: Validation) -> None:
        self.newest = seen
        self.good_model.see(seen)
        for listener in self.listeners:
            listener(seen)

    # when, and on which peer

    def _position(self, round: int, samples: int) -> float:
        """Return the progress in units of `--eval-steps`, or with only `--monitor` in epochs. Otherwise return 0."""
        if self._config.eval_steps:
            return round / self._config.eval_steps
        counts_epochs = self._config.monitor and self._config.eval_steps is None
        return samples / self._epoch_samples if counts_epochs and self._epoch_samples else 0.0

    def _schedule(self) -> None:
        last = self._progress()[:2] if self.newest is None else (self.newest.round, self.newest.samples)
        self._next_position = math.floor(self._position(*last)) + 1
        self._due_at = self._loop.time() + self._pace.pause if self._is_automatic else math.inf

    def _is_validator(self) -> bool:
        coordination, judge = self._control.coordination, self._quorum.judge()
        held = coordination.members.held
        others = (held[j].member for j in coordination.connected() - {self._control.peer})
        working = [
            each for each in others if each.state is State.TRAINING and "evaluation_hung" not in each.digest.problems
        ]
        if self._events is not None and self._events.is_overdue and not any(each.is_validating for each in working):
            return True
        if judge == self._control.peer or any(each.slot == judge and not is_hung(each) for each in working):
            return self._end.is_evaluator(lambda each: each.slot == judge)
        if any(each.is_validating for each in working):
            return False
        return self._end.is_evaluator(lambda each: not self.rests(each.slot))


@contextmanager
def _errors_of_task() -> Iterator[None]:
    try:
        yield
    except Cancelled, TaskError:
        raise
    except (Exception, SystemExit) as error:
        raise TaskError(f"the task failed in a validation: {describe_error(error)}") from error
