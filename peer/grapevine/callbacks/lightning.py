"""The callback for Lightning."""

import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any

from torch import Tensor

from grapevine.callbacks.framework_site import FrameworkSite, Stage
from grapevine.callbacks.lightning_averages import LightningAverages
from grapevine.callbacks.lightning_best import BestCheckpoints
from grapevine.callbacks.lightning_schedules import LightningSchedules
from grapevine.sites.api.loaders import copy_with, is_plain
from grapevine.sites.api.replica import refusal

# Lightning has two packages, and each accepts only its own class.
_PACKAGES = [name for name in ("lightning.pytorch", "pytorch_lightning") if name in sys.modules] or [
    "lightning.pytorch"
]
_BASES: Any = [import_module(name).Callback for name in _PACKAGES]


class LightningSite(FrameworkSite, *_BASES):  # type: ignore[misc]
    _paused: Sequence[tuple[Any, int]] = ()  # checkpoint callbacks, each with its `save_top_k`

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        """Go before the other callbacks. The checkpoints stay last, and the current event continues with the former list."""
        others = [each for each in trainer.callbacks if each is not self and not isinstance(each, _Twin)]
        saving = trainer.checkpoint_callbacks
        twin = [_Twin(self)] if stage == "fit" else []
        trainer.callbacks = [self, *(each for each in others if each not in saving), *twin, *saving]
        self._best, self._validated = BestCheckpoints(), set[str]()

    def on_train_start(self, trainer: Any, module: Any) -> None:
        if trainer.min_steps or trainer.min_epochs:  # Lightning would train on after the end of the run
            raise refusal("all sites stop together, so the Trainer can't have min_steps or min_epochs; remove them")
        self._averages = LightningAverages(trainer)
        with self._averages.without_extra_epoch():
            plan = self._schedules = LightningSchedules(trainer)
        self._begin(
            module,
            trainer.optimizers,
            plan.schedulers,
            plan.own_steps,
            plan.total,
            is_estimate=plan.is_estimate,
            hooks=[module, *trainer.callbacks],
            unfreezes=plan.unfreezes,
            may_unfreeze=plan.may_unfreeze,
        )
        assert self.gossip is not None
        plan.begin(self.gossip)
        trainer.should_stop |= self._is_finished
        self._loaders: list[Any] = []
        self._ahead = self._steps_ahead(trainer.global_step) * trainer.accumulate_grad_batches
        self.on_train_epoch_start(trainer)  # a resume inside an epoch skips that event

    def on_train_epoch_start(self, trainer: Any, *_: Any) -> None:
        """Give new loaders this site's order. Lightning has opened them before any event, and has no public way to open them again."""
        combined = trainer.fit_loop._combined_loader
        if self._data.share is None or combined.flattened is self._loaders:
            return
        if any(hasattr(each, "load_state_dict") for each in combined.flattened):  # it would lose its position
            return
        combined.reset()
        combined.flattened = self._loaders = [*map(self._rotated, combined.flattened)]
        iter(trainer.fit_loop._data_fetcher)

    def _rotated(self, loader: Any) -> Any:
        if is_plain(loader):
            return copy_with(loader, **self._data.rotated_parts(loader, self._ahead))
        return self._data.rotated_stream(loader)

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, *_: Any) -> None:
        if self.gossip is not None and self._is_open:
            self._data.see_batch(batch)
            self._averages.follow_epochs(self.gossip.step)

    def on_before_backward(self, trainer: Any, module: Any, loss: Tensor) -> None:
        if module.automatic_optimization:
            scaler = getattr(trainer.precision_plugin, "scaler", None)
            self._log_loss(loss.detach() * trainer.accumulate_grad_batches / (scaler.get_scale() if scaler else 1))

    def on_train_batch_end(self, trainer: Any, module: Any, *arguments: Any) -> None:
        if self.gossip is not None and self._is_open:
            self._schedules.end_batch(self.gossip)
            trainer.should_stop |= self._is_finished
            self._averages.follow_steps(self.gossip.step, *arguments)

    def _end_fit(self, trainer: Any) -> None:
        """End the training, before the last validation and checkpoint if possible."""
        if self.gossip is not None and self._is_open:
            self._end_training(is_stopped=trainer.should_stop)
            self._averages.follow_epochs(self.gossip.step - 1)
            if self._agreement is not None:
                self._averages.agree(self._agreement, Stage.AVERAGES)
                self._agreement.average_in(self._averages.swa, range(Stage.SWA, Stage.BATCH_NORM))

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        if trainer.should_stop:
            self._end_fit(trainer)
        self._show_for_ranking(trainer)
        self._earlier = dict(trainer.callback_metrics)

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        # `callback_metrics` also has those of the training. Reading either may reduce them over the ranks, so all ranks do.
        if not trainer.sanity_checking:
            metrics = trainer.callback_metrics
            results = {name: value for name, value in metrics.items() if value is not self._earlier.get(name)}
            self._validated.update(results)
            self._log_metrics(results)

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if _monitoring(trainer.checkpoint_callbacks):
            self._show_for_ranking(trainer)

    def _show_for_ranking(self, trainer: Any) -> None:
        """Load the mean if the budget allows it. Otherwise no checkpoint of this step may count among the best ones."""
        ranking = _monitoring(trainer.checkpoint_callbacks)
        # These callbacks can't leave out a validation.
        needs_mean = trainer.early_stopping_callbacks or any(each.save_last for each in ranking)
        needs_mean = needs_mean or any(each.reduce_on_plateau for each in trainer.lr_scheduler_configs)
        if not (self._show_mean(budgeted=not needs_mean) or self._paused):
            self._paused = [(each, each.save_top_k) for each in ranking]
            for each in ranking:
                each.save_top_k = 0

    def show_replica(self) -> None:
        for each, save_top_k in self._paused:
            each.save_top_k = save_top_k
        self._paused = ()
        super().show_replica()

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._schedules.end()
        last = trainer.current_epoch - 1
        stoppers = [each for each in trainer.early_stopping_callbacks if _has_stopped(each, last)]
        if stoppers:  # one that monitors the training has judged only this site
            self.stops_early = any(each.monitor in self._validated for each in stoppers)
        self._end_fit(trainer)
        if self._agreement is not None:
            self._averages.agree(self._agreement, Stage.LAST_AVERAGES)
            self._average_in([each for each in trainer.callbacks if each not in self._averages.callbacks])
            self._best.agree(trainer, self._agreement, Stage.BEST)

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        if hasattr(self, "_schedules"):
            self._schedules.end()
        self._fail(exception)


class _Twin(*_BASES):  # type: ignore[misc]
    """Acts for the site after the other callbacks, and before the checkpoints."""

    def __init__(self, site: LightningSite) -> None:
        self._site, self._may_stop_early = site, False

    def on_train_batch_start(self, *_: Any) -> None:
        self._site.show_replica()
        if self._site.gossip is not None and self._site._is_open:
            self._site._schedules.begin_batch(self._site.gossip)

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if trainer.should_stop:
            self._site._end_fit(trainer)
        if self._site._averages.is_updating_batch_norm and trainer.is_last_batch:
            self._site.average(Stage.BATCH_NORM, 1)  # each site has measured the common average on its own data

    def on_validation_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        self._may_stop_early = self._site.holds_mean and not trainer.should_stop  # a signal can come at any time

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        self._site.stops_early |= self._may_stop_early and trainer.should_stop

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if self._site._is_finished and not self._site._is_open:
            self._site._averages.end_last_epoch()

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        if self._site._best.is_saving:  # `WeightAveraging` has put its average there
            checkpoint["state_dict"] = checkpoint.get("current_model_state", checkpoint["state_dict"])

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._site.average(Stage.END, trainer.global_step)

    def teardown(self, trainer: Any, module: Any, stage: str) -> None:
        """The module's own `on_train_end` and `on_fit_end` follow those of the callbacks."""
        trainer.callbacks = [each for each in trainer.callbacks if each is not self]
        self._site.average(Stage.TEARDOWN, trainer.global_step)
        self._site.leave()


def _has_stopped(callback: Any, epoch: int) -> bool:
    """Return whether an `EarlyStopping` has ended the training in this epoch."""
    return callback.stopped_epoch == epoch and bool(epoch or getattr(callback, "stopping_reason_message", None))


def _monitoring(checkpoints: Sequence[Any]) -> list[Any]:
    """Return the checkpoint callbacks that keep the best models."""
    return [each for each in checkpoints if getattr(each, "monitor", None) and getattr(each, "save_top_k", -1) >= 0]
