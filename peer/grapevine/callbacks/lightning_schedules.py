"""Lets Lightning's schedulers and finetuning callbacks follow the run. Lightning itself counts only this site's batches and epochs."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from functools import partial
from operator import add
from typing import Any, Final

from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.sites.api.gossip import FrameworkGossip
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.schedule import Planned
from grapevine.sites.api.schedulers import SavedScheduler, advance, can_follow, position_of

NO_POSITION: Final = (
    "{} lacks `last_epoch` or a plain step(), so it can't follow the run at a slow site; return a scheduler of "
    'torch.optim.lr_scheduler from configure_optimizers, such as a LambdaLR, or pass closing="barrier" to for_lightning'
)


class LightningSchedules:
    """The constructor reads what `Gossip` needs from the `Trainer`. The other methods get the site once it has joined its run.

    Attributes:
        schedulers: For `Schedule`.
        own_steps: The step of the Trainer's own checkpoint.
        total: The number of steps. With manual optimization, it is an upper bound until `end_batch` corrects it.
        is_estimate: Whether `total` may differ between the sites.
        unfreezes: What a `BackboneFinetuning` unfreezes.
        may_unfreeze: All parameters, if there is another finetuning callback, because that does not name any.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._is_manual = trainer, not trainer.lightning_module.automatic_optimization
        batches = trainer.num_training_batches
        self._epoch = batches and math.ceil(batches / trainer.accumulate_grad_batches) if batches < math.inf else 0
        self._configs = [*trainer.lr_scheduler_configs]
        self.schedulers = [self._followed(each) for each in self._configs if can_follow(each.scheduler)]
        self.own_steps = trainer.global_step and self._resumed_step()
        max_steps = trainer.max_steps if trainer.max_steps > 0 else math.inf
        self.total = min(estimate if (estimate := trainer.estimated_stepping_batches) > 0 else math.inf, max_steps)
        self.is_estimate = self._is_manual or self.total != max_steps
        # Lightning counts the step of each optimizer, and a manual loop may leave some out.
        self._limits = _Limit(max_steps), _Limit(batches * trainer.max_epochs if trainer.max_epochs > 0 else math.inf)
        self._finetuning = [each for each in trainer.callbacks if hasattr(each, "finetune_function")]
        module, kinds = trainer.lightning_module, {type(each).__name__ for each in self._finetuning}
        self.unfreezes = [*module.backbone.parameters()] if "BackboneFinetuning" in kinds else []
        self.may_unfreeze = [*module.parameters()] if kinds - {"BackboneFinetuning"} else []
        self._next_epoch = -(-self.own_steps // self._epoch) if self._epoch else 0
        self._global_step, self._num_batches = trainer.global_step, 0
        self._save_schedulers()

    def _followed(self, config: Any) -> Any:
        plan = self._plan(config)
        return config.scheduler if plan is None else Planned(config.scheduler, plan)

    def _plan(self, config: Any) -> Callable[[int], int] | None:
        """Return how often Lightning calls a scheduler in a number of steps. Without a plan, `Schedule` watches the calls."""
        trainer, epoch, frequency = self._trainer, self._epoch, config.frequency
        accumulated = trainer.accumulate_grad_batches
        if self._is_manual or config.reduce_on_plateau or (config.interval, frequency) == ("step", 1):
            return None
        if config.interval == "epoch":
            return (lambda step: step // (epoch * frequency)) if epoch else None
        period = frequency // math.gcd(frequency, accumulated)
        if not epoch:
            return lambda step: step // period
        # The frequency counts the batches of an epoch, whose last step can have fewer of them.
        calls = [*range(period, epoch, period), *[epoch] * (trainer.num_training_batches % frequency == 0)]
        return lambda step: step // epoch * len(calls) + bisect_right(calls, step % epoch)

    def _resumed_step(self) -> int:
        """Return the step that the run had at the checkpoint. Lightning has counted only this site's steps."""
        trainer = self._trainer
        steps: list[int] = [trainer.global_step // len(trainer.optimizers)]
        for each in self.schedulers:
            if isinstance(each, Planned):
                steps.append(bisect_left(range(1 << 40), position_of(each.scheduler), key=each.plan) % (1 << 40))
            elif not isinstance(each, ReduceLROnPlateau):
                steps.append(position_of(each))
        return max(steps)

    def begin(self, gossip: FrameworkGossip) -> None:
        """Take over the finetuning callbacks, until `end`. Raises ClusterError."""
        for each in self._configs:
            if not (can_follow(each.scheduler) or gossip.is_in_lockstep):
                raise refusal(NO_POSITION.format(type(each.scheduler).__name__))
        self._finetuning *= bool(self._epoch)
        for each in self._finetuning:
            each.on_train_epoch_start = _do_nothing

    def end(self) -> None:
        for each in self._finetuning:
            vars(each).pop("on_train_epoch_start", None)

    def begin_batch(self, gossip: FrameworkGossip) -> None:
        self._follow_swaps(gossip)
        if self._finetuning and self._next_epoch * self._epoch <= gossip.step < gossip.total:
            self._finetune(gossip.step)
        gossip.begin_iteration()

    def _finetune(self, step: int) -> None:
        """Begin the epochs up to that of this step. The callbacks read and set rates, so the schedulers return to each start."""
        trainer, saved = self._trainer, self._saved
        reached = [position_of(config.scheduler) for config, _ in saved]

        def positions_at(start: int) -> list[int]:
            plans = (
                self._plan(config) or partial(add, at - step) for (config, _), at in zip(saved, reached, strict=True)
            )
            return [min(plan(start), at) for plan, at in zip(plans, reached, strict=True)]

        def advance_to(positions: list[int]) -> None:
            for (config, _), position in zip(saved, positions, strict=True):
                advance(config.scheduler, position)

        if positions_at(self._next_epoch * self._epoch) != reached:
            for _, state in saved:
                state.restore()
        for epoch in range(self._next_epoch, step // self._epoch + 1):
            advance_to(positions_at(epoch * self._epoch))
            for each in self._finetuning:
                type(each).on_train_epoch_start(each, TrainerAt(trainer, current_epoch=epoch), trainer.lightning_module)
        self._next_epoch = step // self._epoch + 1
        self._save_schedulers()
        advance_to(reached)

    def _save_schedulers(self) -> None:
        """Keep their states for `_finetune`, unless the script or a validation steps one, which can't be repeated."""
        configs = self._configs
        can_repeat = not self._is_manual and all(
            can_follow(each.scheduler) and not each.reduce_on_plateau for each in configs
        )
        self._saved = [(each, SavedScheduler(each.scheduler)) for each in configs if self._finetuning and can_repeat]

    def _follow_swaps(self, gossip: FrameworkGossip) -> None:
        """Follow a scheduler that a callback has put in, as `StochasticWeightAveraging` does."""
        before, now = self._configs, self._trainer.lr_scheduler_configs
        if [*map(id, before)] == [*map(id, now)]:
            return
        added = [
            Planned(each.scheduler, partial(_shifted, plan, position_of(each.scheduler) - plan(gossip.step)))
            for each in now
            if id(each) not in map(id, before) and can_follow(each.scheduler) and (plan := self._plan(each))
        ]
        gossip.schedule.replace([each.scheduler for each in before if id(each) not in map(id, now)], added)
        self._configs, self._saved = [*now], []

    def end_batch(self, gossip: FrameworkGossip) -> None:
        num_calls, self._num_batches = self._trainer.global_step - self._global_step, self._num_batches + 1
        self._global_step += num_calls
        if (num_steps := gossip.end_iteration(is_step=num_calls > 0)) and self._is_manual:
            by_steps, by_epochs = self._limits
            total = min(by_steps.add(num_steps, num_calls), by_epochs.add(num_steps, self._num_batches))
            self._num_batches = 0
            if total != gossip.total:
                gossip.set_total(total, is_estimate=True)


class _Limit:
    """Converts a limit of the Trainer into steps, from how much of it this site's steps use. They may use it in a cycle."""

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self._num_steps = self._used = self._most = 0
        self._first = self._last = 0, 0  # the steps and their use, after the steps that have used the most

    def add(self, num_steps: int, used: int) -> float:
        """Count the steps of a batch, and return the number of steps that the limit stands for."""
        self._num_steps, self._used = self._num_steps + num_steps, self._used + used
        if used >= self._most:
            self._last = self._num_steps, self._used
            self._first, self._most = self._last if used > self._most else self._first, used
        cycle, amount = (last - first for first, last in zip(self._first, self._last, strict=True))
        if self._limit == math.inf:
            return self._limit
        return self._num_steps + math.ceil(max(self._limit - self._used, 0) * (cycle or num_steps) / (amount or 1))


class TrainerAt:
    """A `Trainer` with the step or the epoch of the run."""

    def __init__(self, trainer: Any, **counters: int) -> None:
        vars(self).update(counters, _trainer=trainer)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._trainer, name)


def _shifted(plan: Callable[[int], int], lead: int, step: int) -> int:
    return plan(step) + lead


def _do_nothing(*_: object) -> None:
    pass
