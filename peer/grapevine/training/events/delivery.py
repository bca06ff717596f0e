"""Calls the hooks and steps the schedulers of one peer's task. Real peers, simulated ones and the single machine use it."""

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from torch import Tensor

from grapevine.gossip.core.run_length import RunLength
from grapevine.members.validation_log import Entry, ValidationLog, decode, encode
from grapevine.system.logs import event
from grapevine.training.devices import selected
from grapevine.training.evaluate import EvaluationResult
from grapevine.training.events.changes import Originals, only_effective_changes
from grapevine.training.events.order import Event, Order
from grapevine.training.hooks import EPOCH_END, EPOCH_START, VALIDATION_END, Progress
from grapevine.training.model.fair_lock import FairLock
from grapevine.training.model.plain_state import HOOK, selected_values
from grapevine.training.model.references import attributes_of
from grapevine.training.model.replica import Replica
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.step.update_rules import OwnRule
from grapevine.training.task import explained, uses
from grapevine_topology.randomness import stable_seed

log = logging.getLogger("grapevine.peer")


class Events:
    """The events of one replica. All methods may raise TaskError. They wait for a running pass only if the task has hooks.

    Args:
        rule: The task's own optimizer, if it has one.
        step_samples: The samples of one full batch of all peers.
        eval_steps: The rounds between two validations; 0 means one per epoch.

    Attributes:
        log: The driver appends to it, or replaces it.
        gets_validations: Whether the task has a hook or a scheduler for them.
        saved: The argument of `restore`. It is updated in place, so that it always matches the optimizer.
    """

    def __init__(
        self, replica: Replica, rule: OwnRule | None, length: RunLength, step_samples: int, eval_steps: int
    ) -> None:
        self._hooks = replica.hooks
        self.log, self.gets_validations = (
            ValidationLog(),
            VALIDATION_END in self._hooks or bool(rule and rule.schedulers.plateaus),
        )
        self.saved: dict[str, Any] = {"clock": -1, "epoch": 0, "log": encode([]), "is_last": False}
        self._replica, self._rule, self._length = replica, rule, length
        self._step_samples, self._eval_steps = step_samples, eval_steps
        self._order, self._head, self._originals = Order(), self.log.head, Originals()
        self._due: list[Event] = []
        self._limit = length.sample_limit  # of the events so far
        if rule is not None:
            rule.has_events = True

    @property
    def has_epoch_hooks(self) -> bool:
        return not self._hooks.keys().isdisjoint((EPOCH_START, EPOCH_END))

    @property
    def lock(self) -> FairLock:
        """The lock for which `deliver` may have to wait long. A caller that must be able to give up takes it first."""
        return self._replica.model.lock if self._hooks or self._must_start_again() else self._replica.model.step_lock

    def has_same_hooks(self, saved: object) -> bool:
        """Return whether the hooks of a snapshot had the arguments of their replay. Only `max_epochs` can differ."""
        task, limit = self._replica.task, saved.get("limit") if isinstance(saved, Mapping) else None
        return limit == str(self._length.sample_limit) or not any(
            uses(task, each, "max_epochs") for each in self._hooks
        )

    def warn_about_frozen(self) -> None:
        """Warn if a hook may unfreeze a parameter that is not in the vector. Trying the later epochs could leave traces."""
        task, names = self._replica.task, ("requires_grad", "requires_grad_", "unfreeze")
        frozen = [name for name, each in self._replica.module.named_parameters() if not each.requires_grad]
        if frozen and any(uses(task, hook, name) for hook in self._hooks for name in names):
            log.warning(
                "model() of task %r returns frozen parameters such as %r, so the run will fail if a hook unfreezes them; to train them "
                "later, return them as trainable, and freeze them in on_train_epoch_start",
                *(task.name, frozen[0]),
                extra=event("frozen-for-good", parameter=frozen[0]),
            )

    # the log

    def awaits_entry(self, round: int, clock: int) -> bool:
        """Return whether the next event needs a further entry in the log."""
        epoch = self._length.epoch_samples
        has_epoch_ended = epoch and clock // epoch > self.log.last.samples // epoch
        return (
            self.gets_validations
            and clock > self.log.last.samples
            and bool(has_epoch_ended or self._has_interval_ended(round))
        )

    def needs_validation(self, round: int) -> bool:
        """Return whether that entry needs metrics. With `eval_steps`, the end of an epoch alone does not."""
        return not self._eval_steps or self._has_interval_ended(round)

    def _has_interval_ended(self, round: int) -> bool:
        return bool(self._eval_steps) and round // self._eval_steps > self.log.last.round // self._eval_steps

    def validate_if_due(self, round: int, clock: int, evaluate: Callable[[], EvaluationResult]) -> None:
        """Append the awaited entry, if the whole run is in this process."""
        if self.awaits_entry(round, clock):
            with explained("the task failed in a validation"):
                values = evaluate().values() if self.needs_validation(round) else {}
            self.log.append(Entry(clock, round, 1, (*values.items(),)))

    # the events

    def has_due(self, clock: int) -> bool:
        """Return whether `deliver` has work. This is quick, and runs no code of the task."""
        if self._must_start_again():
            return True
        self._due += self._advance(clock, self._length.epoch_samples)
        return bool(self._due)

    def deliver(self, clock: int, model: Tensor, *, is_last: bool = False, is_replay: bool = False) -> None:
        """Deliver all events up to a sample clock. The hooks see a model [d]."""
        epoch, log = self._length.epoch_samples, self.log
        if self._must_start_again():
            self._start_again(partial(self._replay, log, self.saved["clock"], epoch, model))
        due, self._due = [*self._due, *self._advance(clock, epoch, log, is_last=is_last)], []
        self._apply(due, epoch, model, is_replay=is_replay)
        self._save(log, clock, epoch, is_last=is_last)

    def finish(self, round: int, clock: int, model: Tensor, evaluate: Callable[[], EvaluationResult] | None) -> None:
        """Deliver the end of the last epoch of a complete run. The peers no longer share a log, so each makes that validation itself.

        Args:
            evaluate: None if this peer has missed the last steps. It then only replays their events.
        """
        if self.saved["is_last"]:  # it has copied the state of a peer that has finished
            return
        self._replica.is_trained, clock = True, self._last_clock(clock)
        if self.awaits_last_entry(round, clock) and evaluate is not None:
            self.validate_if_due(round, clock, evaluate)
        self.deliver(clock, model, is_last=True, is_replay=evaluate is None)

    def awaits_last_entry(self, round: int, clock: int) -> bool:
        """Drop the entries after the end of the run, and return whether `finish` needs a validation."""
        if self.saved["is_last"]:
            return False
        clock = self._last_clock(clock)
        self.log = ValidationLog(self.log.entries[: max(self._order.num_entries, self.log.count_until(clock))])
        return VALIDATION_END in self._hooks and self.awaits_entry(round, clock)

    def _last_clock(self, clock: int) -> int:
        """Round the clock to a limit that is near, because it may be an estimate."""
        limit = self._length.sample_limit
        return int(limit) if limit - clock < self._length.epoch_samples / 2 else clock

    def restore(self, saved: object, clock: int, model: Tensor) -> None:
        """Replay the events that a snapshot at this clock has had. Load its optimizer and its local state afterwards. Raises ValueError."""
        match saved:
            case {"clock": int(until), "epoch": int(epoch), "log": str(text), "is_last": bool(is_last)} if epoch >= 0:
                log = ValidationLog(decode(text))
            case _:  # the task had no events then
                until, epoch, log, is_last = clock - 1, 0, ValidationLog(), False
        until = min(until, clock + self._length.epoch_samples * is_last)  # `finish` rounds the clock up
        replay = partial(self._replay, log, until, self._length.epoch_samples or epoch, model, is_last=is_last)
        is_ahead = self._due or self.saved["is_last"] or until < self.saved["clock"]
        if is_ahead or log.head_at(self._order.num_entries) != self._head:
            self._start_again(replay)
        else:
            replay()
        self.log = max(self.log, log, key=lambda each: each.head)

    def _advance(
        self, clock: int, epoch: int, log: ValidationLog | None = None, *, is_last: bool = False
    ) -> list[Event]:
        log = log or self.log
        events = [
            *self._order.advance(
                clock,
                epoch,
                log.entries if self.gets_validations else None,
                limit=self._length.sample_limit,
                is_last=is_last,
            )
        ]
        self._head = log.head_at(self._order.num_entries) or ()
        return events

    def _save(self, log: ValidationLog, clock: int, epoch: int, *, is_last: bool) -> None:
        self.saved["limit"] = str(self._limit)
        self.saved.update(clock=clock, epoch=epoch, log=encode(log.entries[: self._order.num_entries]), is_last=is_last)

    def _must_start_again(self) -> bool:
        if self._hooks and self._limit != self._length.sample_limit:  # a hook may have used `max_epochs`
            return True
        return self.log.head_at(self._order.num_entries) != self._head or bool(self._rule and self._rule.is_outdated)

    def _replay(self, log: ValidationLog, clock: int, epoch: int, model: Tensor, *, is_last: bool = False) -> None:
        if clock >= 0:
            self._apply(self._advance(clock, epoch, log, is_last=is_last), epoch, model, is_replay=True)
        self._save(log, clock, epoch, is_last=is_last)

    def _start_again(self, replay: Callable[[], None]) -> None:
        """Undo all events, and replay others. The optimizer keeps its state, and the task what no hook has set."""
        replica = self._replica
        with replica.model.lock, replica.model.step_lock:
            state = selected_values(replica.state_dict(), lambda each: each.writer != HOOK)
            self._originals.restore()
            replica.model.plain.forget_hooks()
            self._order, self._head, self._due, self._limit = Order(), (), [], self._length.sample_limit
            if self._rule is None:
                replay()
            else:
                self._rule.rebuild(replay)
            replica.load_state_dict(state, {})

    def _apply(self, events: Sequence[Event], epoch: int, model: Tensor, *, is_replay: bool) -> None:
        if not events:
            return
        has_hook = any(each.hook in self._hooks for each in events)
        with (
            self._showing(model) if has_hook else self._replica.model.step_lock,
            nullcontext() if self._rule is None else self._rule.changed_by_events(),
        ):
            for each in events:
                self._step_schedulers(each, epoch)
                self._call(each, is_replay=is_replay)

    @contextmanager
    def _showing(self, vector: Tensor) -> Iterator[None]:
        replica, model = self._replica, self._replica.model
        roots = [
            replica.task,
            replica.module,
            model.step_parameters,
            *map(attributes_of, (replica.train_data, replica.test_data)),
        ]
        with model.lock, model.step_lock, model.registry.active(), selected(replica.device), ExitStack() as stack:
            model.run_deferred()
            stack.enter_context(model.keeping_vector(vector))
            stack.enter_context(model.plain.in_hooks())
            stack.enter_context(self._originals.recording(roots, without=model.optimizers))
            stack.enter_context(only_effective_changes(replica))
            yield

    def _step_schedulers(self, event: Event, epoch: int) -> None:
        if (rule := self._rule) is None:
            return
        with explained(f"a scheduler of task {self._replica.task.name!r} failed"):
            rule.follow_steps(self._step_of(event))
            if event.hook == EPOCH_START:
                rule.schedulers.follow_epochs(event.epoch)
            elif event.hook == VALIDATION_END:
                rule.schedulers.validated(dict(event.metrics), event.samples // epoch if epoch else None)

    def _step_of(self, event: Event) -> int:
        return -(-event.samples // self._step_samples)

    def _call(self, event: Event, *, is_replay: bool) -> None:
        if (hook := self._hooks.get(event.hook)) is None:
            return
        replica, length = self._replica, self._length
        limit = length.sample_limit
        max_epochs = length.epochs(int(limit)) if limit < math.inf and not length.ends_by_epochs else length.max_epochs
        metrics: Mapping[str, float] = dict(event.metrics)
        progress = Progress(event.epoch, max_epochs, self._step_of(event), event.samples, metrics, is_replay)
        seed = stable_seed(replica.seed, event.hook, event.samples)
        with (
            explained(f"{event.hook}() of task {replica.task.name!r} failed"),
            preserved_generators(),
            seeded(seed, replica.device),
        ):
            hook(progress)
