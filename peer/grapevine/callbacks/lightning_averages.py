"""Lets Lightning's `WeightAveraging` and `StochasticWeightAveraging` follow the run.

They count the steps and epochs of their own Trainer, which lag behind the run at a slow or restarted site. So they also get the events of
the steps and epochs that the site has skipped. Lightning has no public way to their averaged models.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from grapevine.callbacks.lightning_schedules import TrainerAt
from grapevine.sites.api.agreement import Agreement

#: After a jump, an average gets at most this many updates, because each one takes a pass over the model.
MAX_UPDATES: Final = 4


def _callbacks_of(trainer: Any, name: str) -> list[Any]:
    """Return the callbacks of a class. Lightning has two packages, and the older versions lack some classes."""
    return [each for each in trainer.callbacks if any(base.__name__ == name for base in type(each).__mro__)]


class LightningAverages:
    """The averaging callbacks of a Trainer, from `on_train_start` on.

    Attributes:
        swa: The `StochasticWeightAveraging` callbacks.
        is_updating_batch_norm: Whether SWA is in its extra epoch, after the end of the run.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._module = trainer, trainer.lightning_module
        self._moving = [each for each in _callbacks_of(trainer, "WeightAveraging") if hasattr(each, "_swap_models")]
        self.swa = [each for each in _callbacks_of(trainer, "StochasticWeightAveraging") if hasattr(each, "swa_end")]
        self._epoch, self.is_updating_batch_norm = trainer.current_epoch, False

    @property
    def callbacks(self) -> list[Any]:
        return [*self._moving, *self.swa]

    @contextmanager
    def without_extra_epoch(self) -> Iterator[None]:
        """Hide the epoch that SWA adds for BatchNorm, because it does not train."""
        loop, max_epochs = self._trainer.fit_loop, self._trainer.max_epochs
        loop.max_epochs = min([max_epochs, *(each.swa_end + 1 for each in self.swa)])
        try:
            yield
        finally:
            loop.max_epochs = max_epochs

    def follow_steps(self, step: int, *arguments: Any) -> None:
        """Update the moving averages after a batch, if this site has made fewer steps than the run."""
        trainer, per_step = self._trainer, len(self._trainer.optimizers)
        for each in self._moving if step * per_step > trainer.global_step else ():
            counts = range(each._latest_update_step + per_step, step * per_step + 1, per_step)
            for count in [count for count in counts if each.should_update(step_idx=count - 1)][-MAX_UPDATES:]:
                each.on_train_batch_end(TrainerAt(trainer, global_step=count), self._module, *arguments)
            each._latest_update_step = max(each._latest_update_step, step * per_step)

    def follow_epochs(self, step: int) -> None:
        """Begin the epochs up to that of the step with this index, if this site is in an earlier one."""
        trainer = self._trainer
        if not (self._moving or self.swa) or not 0 < trainer.num_training_batches < math.inf:
            return
        last = step // math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
        for epoch in range(max(self._epoch, trainer.current_epoch) + 1, last + 1):
            self._end_epoch(epoch - 1)
            for each in self.swa:
                if epoch <= each.swa_end:
                    each.on_train_epoch_start(TrainerAt(trainer, current_epoch=epoch), self._module)
        self._epoch = max(self._epoch, last)

    def _end_epoch(self, epoch: int) -> None:
        for each in self._moving:
            each.on_train_epoch_end(TrainerAt(self._trainer, current_epoch=epoch), self._module)

    def end_last_epoch(self) -> None:
        """End the epoch in which the run has finished. SWA loads its average only after the Trainer's last epoch."""
        trainer = self._trainer
        epoch = max(self._epoch, trainer.current_epoch)
        self._end_epoch(epoch)
        if not self.is_updating_batch_norm and any(each.swa_end == epoch for each in self.swa):
            trainer.fit_loop.epoch_progress.increment_by(epoch - trainer.current_epoch)
            trainer.should_stop, self.is_updating_batch_norm = False, trainer.max_epochs > epoch + 1

    def agree(self, agreement: Agreement, first_stage: int) -> None:
        """Give each moving average the mean of all sites."""
        for stage, each in enumerate(self._moving, first_stage):
            if not (num_updates := int(each._average_model.n_averaged)):  # it has the weights from before the run
                each._average_model.update_parameters(self._module)
            each._swap_models(self._module)
            agreement.average(stage, num_updates)
            each._swap_models(self._module)
