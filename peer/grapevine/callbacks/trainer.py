"""The callback for the Hugging Face `Trainer`."""

import inspect
import os
from typing import Any, Final

from accelerate.utils import save_fsdp_model
from transformers import DefaultFlowCallback, Trainer, TrainerCallback

from grapevine.callbacks.framework_site import BEST_NAME, FrameworkSite, Stage
from grapevine.sites.api.agreement import Best
from grapevine.sites.api.loaders import base_of, is_plain
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.schedulers import position_of

#: The `Trainer` adds entries with these endings to the metrics of an evaluation.
NO_RESULTS: Final = ("epoch", "_runtime", "_per_second", "_time", "num_input_tokens_seen")


class TrainerSite(FrameworkSite, TrainerCallback):  # type: ignore[misc]
    _replica_saved_at = -1
    _may_stop_early = _has_ended_late = False

    def on_init_end(self, *_: Any, **__: Any) -> None:
        self._arrange()

    def _arrange(self, *last: Any) -> None:
        """Go before the other callbacks, and add the `last` ones. The Trainer's current event continues with the former list."""
        handler = _calling_trainer().callback_handler
        others = [each for each in handler.callbacks if each is not self and not isinstance(each, _Twin)]
        flow = [each for each in others if isinstance(each, DefaultFlowCallback)]
        handler.callbacks = [
            *flow,
            self,
            *(each for each in others if not isinstance(each, DefaultFlowCallback)),
            *last,
        ]

    def on_train_begin(
        self, args: Any, state: Any, control: Any, *, model: Any, optimizer: Any, lr_scheduler: Any, **_: Any
    ) -> None:
        scheduler = getattr(lr_scheduler, "scheduler", lr_scheduler)  # without the wrapper of accelerate
        follows_steps = scheduler is not None and not hasattr(scheduler, "patience")
        self._arrange(_Twin(self))
        self._begin(
            model,
            optimizer,
            [scheduler] * follows_steps,
            # `global_step` counts only this site's own steps.
            state.global_step and max(state.global_step, position_of(scheduler) if follows_steps else 0),
            state.max_steps,
            is_estimate=args.max_steps <= 0,
            hooks=_calling_trainer().callback_handler.callbacks,
        )
        self._is_resumed, self._has_ended_late = state.global_step > 0, False
        if self._is_finished:
            self._end_training(is_stopped=False)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, *, train_dataloader: Any = None, **_: Any) -> None:
        loader = base_of(train_dataloader)
        if self._data.share is not None and not self._data.is_divided and is_plain(loader):
            ahead = self._steps_ahead(state.global_step) * args.gradient_accumulation_steps
            vars(loader).update(self._data.rotated_parts(loader, ahead))

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._is_resumed:  # the Trainer has loaded the generators, and all sites may have the same checkpoint
            self._is_resumed = False
            self._data.reseed()

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, *, model: Any, **_: Any) -> None:
        if not self._is_open:  # the run had finished before, but a Trainer can stop only after a step
            model.zero_grad()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.gossip is not None:
            self.gossip.end_iteration(is_step=True)
        if self._is_finished and not control.should_training_stop:
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"  # or an older model could count as the best
            control.should_save |= args.save_strategy == "steps"
        self.on_epoch_end(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if control.should_training_stop:  # `on_train_end` would follow the last evaluation and checkpoint
            self._end_training(is_stopped=state.global_step < state.max_steps)
            return
        if control.should_evaluate and self._show_mean():
            # The end of an epoch can follow a checkpoint of the same step, which would count as that of this evaluation.
            control.should_save |= self._replica_saved_at == state.global_step
        elif args.metric_for_best_model is not None:  # only a mean may become the best model, or stop the training
            control.should_evaluate = False

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._replica_saved_at = -1 if self.holds_mean else state.global_step

    def on_log(self, args: Any, state: Any, control: Any, *, logs: Any, **_: Any) -> None:
        if "loss" in logs:
            self._log_loss(float(logs["loss"]))
        if "total_flos" in logs:  # the summary is the only event between the loop and the loading of the best model
            self._end_after_loop(state, control)

    def _end_after_loop(self, state: Any, control: Any) -> None:
        """End the training if the evaluation or the checkpoint at the end of an epoch has stopped it."""
        self._has_ended_late |= self._is_open
        self._end_training(is_stopped=control.should_training_stop and state.global_step < state.max_steps)

    def on_evaluate(self, args: Any, state: Any, control: Any, *, metrics: Any, **_: Any) -> None:
        self._may_stop_early = self.holds_mean and not control.should_training_stop
        results = {name: value for name, value in metrics.items() if not name.endswith(NO_RESULTS)}
        self._log_metrics({name.removeprefix("eval_"): value for name, value in results.items()})

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._end_after_loop(state, control)
        self._average_in(_calling_trainer().callback_handler.callbacks)
        if args.load_best_model_at_end:
            with self._leaving_on_error():
                self._load_best(_calling_trainer(), args, state)

    def _load_best(self, trainer: Any, args: Any, state: Any) -> None:
        """Replace the best model of this site by that of all sites."""
        if self._has_ended_late and state.best_model_checkpoint is not None:
            trainer._load_best_model()  # some versions have loaded it before the final mean
        if self._agreement is None:
            return
        metric = f"eval_{args.metric_for_best_model.removeprefix('eval_')}"
        best = _own_best(state, metric)
        agreed = self._agreement.choose(Stage.BEST, metric, lambda: best, maximizes=args.greater_is_better)
        if agreed.is_foreign:
            state.best_model_checkpoint = os.path.join(args.output_dir, BEST_NAME)
            state.best_metric, state.best_global_step = agreed.score, None
            trainer.save_model(state.best_model_checkpoint, _internal_call=True)  # without a push to the Hub
            if trainer.is_fsdp_enabled:  # with a sharded state dict, that has saved nothing
                accelerator, folder = trainer.accelerator, state.best_model_checkpoint
                save_fsdp_model(accelerator.state.fsdp_plugin, accelerator, trainer.model, folder, adapter_only=True)


class _Twin(TrainerCallback):  # type: ignore[misc]
    """Acts for the site after the other callbacks."""

    def __init__(self, site: TrainerSite) -> None:
        self._site = site

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self._site.show_replica()
        if self._site.gossip is not None:
            self._site.gossip.begin_iteration()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._site.on_epoch_end(args, state, control)

    on_epoch_end = on_step_end

    def on_evaluate(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._site.stops_early |= self._site._may_stop_early and control.should_training_stop

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._site._arrange()
        self._site.average(Stage.END, state.global_step)
        self._site.leave()


def _calling_trainer() -> Any:
    """Return the Trainer of the current event. It does not pass itself to its callbacks."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(trainer := frame.f_locals.get("self"), Trainer):
            return trainer
        frame = frame.f_back
    raise refusal(
        "for_trainer works only as a callback of a transformers.Trainer; use grapevine.Gossip in another loop"
    )


def _own_best(state: Any, metric: str) -> Best | None:
    """Describe the checkpoint that the Trainer has loaded. `best_metric` can be that of a step without a checkpoint."""
    if state.best_model_checkpoint is None:
        return None
    number = state.best_model_checkpoint.rpartition("-")[2]
    step = int(number) if number.isdigit() else 0
    scores = [each[metric] for each in state.log_history if each.get("step") == step and metric in each]
    return Best(float(scores[-1] if scores else state.best_metric), step)
