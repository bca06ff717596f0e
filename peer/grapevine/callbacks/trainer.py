"""The callback for the Hugging Face `Trainer`."""

from __future__ import annotations

from typing import Any, Final

from transformers import TrainerCallback

from grapevine.callbacks.framework_site import FrameworkSite
from grapevine.sites.api.loaders import base_of, is_plain

#: The `Trainer` adds entries with these endings to the metrics of an evaluation.
NO_RESULTS: Final = ("epoch", "_runtime", "_per_second", "_time", "num_input_tokens_seen")


class TrainerSite(FrameworkSite, TrainerCallback):  # type: ignore[misc]
    _replica_saved_at = -1

    def on_train_begin(
        self, args: Any, state: Any, control: Any, *, model: Any, optimizer: Any, lr_scheduler: Any, **_: Any
    ) -> None:
        scheduler = getattr(lr_scheduler, "scheduler", lr_scheduler)  # without the wrapper of accelerate
        follows_steps = scheduler is not None and not hasattr(scheduler, "patience")
        self._begin(model, optimizer, [scheduler] * follows_steps, state.global_step, state.max_steps)
        self._is_resumed = state.global_step > 0
        if self._is_finished:
            self._end()

    def on_epoch_begin(self, args: Any, state: Any, control: Any, *, train_dataloader: Any = None, **_: Any) -> None:
        loader = base_of(train_dataloader)
        if self._data.share is not None and not self._data.is_divided and is_plain(loader):
            ahead = self._steps_ahead(state.global_step) * args.gradient_accumulation_steps
            vars(loader).update(self._data.rotated_parts(loader, ahead))

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._is_resumed:  # the Trainer has loaded the generators, and all sites may have the same checkpoint
            self._is_resumed = False
            self._data.reseed()
        self._show_replica()

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, *, model: Any, **_: Any) -> None:
        if not self._is_in_run:  # the run had finished before, but a Trainer can stop only after a step
            model.zero_grad()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._is_finished and not control.should_training_stop:
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"  # or an older model could count as the best
            control.should_save |= args.save_strategy == "steps"
        self.on_epoch_end(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if control.should_training_stop:  # `on_train_end` would follow the last evaluation and checkpoint
            self._end_training()
            return
        if control.should_evaluate and self._show_mean():
            # The end of an epoch can follow a checkpoint of the same step, which would count as that of this evaluation.
            control.should_save |= self._replica_saved_at == state.global_step
        elif args.metric_for_best_model is not None:  # only a mean may become the best model, or stop the training
            control.should_evaluate = False

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._replica_saved_at = -1 if self._mean is not None and self._has_mean else state.global_step

    def on_log(self, args: Any, state: Any, control: Any, *, logs: Any, **_: Any) -> None:
        if "loss" in logs:
            self._log_loss(float(logs["loss"]))

    def on_evaluate(self, args: Any, state: Any, control: Any, *, metrics: Any, **_: Any) -> None:
        results = {name: value for name, value in metrics.items() if not name.endswith(NO_RESULTS)}
        self._log_metrics({name.removeprefix("eval_"): value for name, value in results.items()})

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._end()
