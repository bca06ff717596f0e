"""Recipes with the Hugging Face `Trainer`."""

from collections.abc import Sequence
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from grapevine.callbacks import for_trainer
from tests.sites.api.groups import X, Y, flat, network
from tests.sites.conformance.optimizers import MasterSGD, ScheduleFreeSGD
from tests.sites.conformance.places import NUM_TRAINING, STEPS, Outcome, Place


class Classifier(nn.Module):
    def __init__(self, place: Place, slowdown: int = 1) -> None:
        super().__init__()
        self.net, self._place, self._slowdown = network(), place, slowdown

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        if self.training:
            self._place.compute(slowdown=self._slowdown)
        return {"loss": nn.functional.cross_entropy(self.net(x.to(next(self.parameters()).dtype)).float(), labels)}


def _train(
    place: Place,
    model: Classifier,
    *,
    optimizer: Any = None,
    callbacks: Sequence[Any] = (),
    labels: Tensor = Y,
    num_rows: int = NUM_TRAINING,
    **options: Any,
) -> Any:
    import transformers

    sites = place.callbacks(for_trainer)

    class Rates(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, control: Any, *, optimizer: Any, **_: Any) -> None:
            place.note_rates(sites[0].gossip.step if sites else state.global_step, optimizer)

    usual = {"max_steps": STEPS, "learning_rate": 0.02, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
    sizes = {"per_device_train_batch_size": place.batch_size, "per_device_eval_batch_size": len(X)}
    trainer = transformers.Trainer(
        model,
        transformers.TrainingArguments(f"out-{place.site}", **usual | sizes | options),
        train_dataset=[{"x": X[i], "labels": labels[i]} for i in place.rows if i < num_rows],
        eval_dataset=[{"x": x, "labels": y} for x, y in zip(X[NUM_TRAINING:], Y[NUM_TRAINING:], strict=True)],
        optimizers=(optimizer, None),
        callbacks=[*callbacks, *sites, Rates()],
    )
    trainer.train()
    return trainer


def master_weights(place: Place) -> Outcome:
    model = Classifier(place).bfloat16()
    _train(place, model, optimizer=MasterSGD(model.parameters(), 0.4))
    return place.outcome(model.net)


def schedule_free(place: Place) -> Outcome:
    """The `Trainer` switches the optimizer to its mean for each evaluation."""
    optimizer = ScheduleFreeSGD((model := Classifier(place)).parameters())
    _train(place, model, optimizer=optimizer, lr_scheduler_type="constant", eval_strategy="steps", eval_steps=40)
    optimizer.eval()
    return place.outcome(model.net)


def best_checkpoint(place: Place, slowdown: int = 2, patience: int = 5) -> Outcome:
    """The model overfits noisy labels, and one site is slower."""
    import transformers

    model = Classifier(place, slowdown)
    labels = torch.where(torch.rand(len(Y)) < 0.3, (Y + 2 * torch.randint(1, 3, Y.shape)) % 6, Y)
    when = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    stopping = transformers.EarlyStoppingCallback(patience)
    options = {"max_steps": 20 * STEPS, "learning_rate": 0.01}
    trainer = _train(place, model, callbacks=[stopping], labels=labels, num_rows=320, **when, **options)
    (best := Classifier(place)).load_state_dict(load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors"))
    losses = [each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each]
    return place.outcome(
        model.net,
        has_stopped_early=trainer.state.global_step < 10 * STEPS,
        is_best=trainer.evaluate()["eval_loss"] <= min(losses) + 1e-6,
        has_low_loss=min(losses) < 0.56,  # one process has 0.48
        is_saved=torch.equal(flat(best), flat(model)),
    )


def time_limit(place: Place) -> Outcome:
    """A callback stops the second site early. The first one must still reach the end of its schedule."""
    import transformers

    class Limit(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop |= place.site == 1 and state.global_step >= 5

    model = Classifier(place)
    _train(place, model, callbacks=[Limit()], max_steps=3 * STEPS)
    return place.outcome(model.net)
