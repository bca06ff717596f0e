"""How the callbacks react to the events of their frameworks. A stand-in for `Gossip` makes the steps jump, so no daemon runs."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import MagicMock

import pytest
import torch
from torch import Tensor, nn

from grapevine.callbacks import for_lightning, for_trainer, framework_site
from tests.sites.api.groups import StartGroup

DATA: Final[Any] = [{"labels": torch.full((1,), float(each))} for each in range(8)]
#: For each way to stop: the event in which a callback asks for it, or its name; and how the site ends its training.
TRAINER_STOPS: Final = {
    "": "total",
    "on_step_begin": "leave",
    "on_step_end": "leave",
    "on_epoch_end": "leave",
    "on_save": "leave",
    "on_prediction_step": "leave",
    "on_evaluate": "early_stop",
    "on_evaluate without a mean": "leave",
    "patience": "early_stop",
}
LIGHTNING_STOPS: Final = {
    "": "total",
    "max_time": "leave",
    "on_train_batch_end": "leave",
    "on_train_epoch_end": "leave",
    "on_validation_batch_start": "leave",
    "on_validation_end": "early_stop",
    "on_validation_end without a mean": "leave",
    "val_loss": "early_stop",
    "train_loss": "leave",
}


class _Gossip:
    """Each optimizer step counts `stride` times. `events` has the reason of the end, and the calls around a mean."""

    is_over, has_own_data, data, stride, has_means = False, False, MagicMock(share=None), 1, True

    def __init__(self, model: Any, optimizers: Any, *_: Any, **__: Any) -> None:
        self.step, self.events = 0, list[str]()
        optimizer = optimizers[0] if isinstance(optimizers, list) else optimizers.optimizer
        self.hook = optimizer.register_step_post_hook(self._count)

    def __getattr__(self, name: str) -> Any:
        return MagicMock(return_value=None)

    def __enter__(self) -> _Gossip:
        return self

    def _count(self, *_: Any) -> None:
        self.step = min(self.step + self.stride, int(self.total))

    def set_total(self, total: float, **_: Any) -> float:
        self.total = total
        return total

    @contextmanager
    def mean(self, *, budgeted: bool) -> Iterator[bool]:
        self.events.append("mean")
        yield self.has_means
        self.events.append("replica")

    def end_training(self, reason: str) -> None:
        self.hook.remove()
        self.events.append(reason)


def _callback(base: Any, **hooks: Any) -> Any:
    return type("Custom", (base,), {name: hook for name, hook in hooks.items() if name.startswith("on_")})()


def _train(callbacks: list[Any], **options: Any) -> None:
    import transformers

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(1))

        def forward(self, labels: Tensor) -> dict[str, Tensor]:
            return {"loss": 0 * self.weight.sum()}

    options |= {"eval_strategy": "epoch", "save_strategy": "epoch", "use_cpu": True, "disable_tqdm": True}
    arguments = transformers.TrainingArguments("out", max_steps=8, per_device_train_batch_size=4, **options)
    transformers.Trainer(Model(), arguments, train_dataset=DATA, eval_dataset=DATA, callbacks=callbacks).train()


def _fit(callbacks: list[Any], **options: Any) -> Any:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        """The weight counts the steps."""

        def __init__(self) -> None:
            super().__init__()
            self.weight, self.norm = nn.Parameter(torch.zeros(1)), nn.BatchNorm1d(1)

        def training_step(self, batch: Any) -> Tensor:
            self.log("train_loss", 1.0)
            self.norm(batch["labels"])
            return -self.weight.sum()

        def validation_step(self, batch: Any) -> None:
            self.log("val_loss", 1.0)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 1.0)

    options |= {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(callbacks=callbacks, num_sanity_val_steps=0, enable_model_summary=False, **options)
    trainer.fit(module := Module(), loader := torch.utils.data.DataLoader(DATA, 2), loader)
    return module


def _trainer_stop(way: str, order: int) -> str:
    import transformers

    def stop(self: Any, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_training_stop = True

    site, other = for_trainer(""), _callback(transformers.TrainerCallback, **{way.partition(" ")[0]: stop})
    if way == "patience":
        _train([transformers.EarlyStoppingCallback(), site][::order], load_best_model_at_end=True)
    else:
        _train([other, site][::order])
    return str(site.gossip.events[-1])


def _lightning_stop(way: str, order: int) -> str:
    from lightning.pytorch import callbacks

    def stop(self: Any, trainer: Any, *_: Any) -> None:
        trainer.should_stop = True

    site, other = for_lightning(""), _callback(callbacks.Callback, **{way.partition(" ")[0]: stop})
    other = callbacks.EarlyStopping(way, patience=1) if way.endswith("loss") else other
    _fit([other, site][::order], max_epochs=4, max_time={"seconds": 0.5} if way == "max_time" else None)
    return str(site.gossip.events[-1])


def _swaps(order: int) -> list[list[str]]:
    """Return the events of both frameworks with a callback that swaps in an average for the validations."""
    import lightning
    import transformers

    def note(text: str, is_due: Any = lambda *_: True) -> Any:
        return lambda *arguments, **_: site.gossip.events.append(text) if is_due(*arguments) else None

    site: Any
    hooks = {"on_epoch_end": note("in"), "on_step_begin": note("out", lambda *_: "in" in site.gossip.events[-1:])}
    _train([_callback(transformers.TrainerCallback, **hooks), site := for_trainer("")][::order])
    of_trainer = site.gossip.events[:4]
    hooks = {"on_validation_start": hooks["on_epoch_end"], "on_train_batch_start": hooks["on_step_begin"]}
    _fit([_callback(lightning.Callback, **hooks), site := for_lightning("")][::order], max_epochs=2)
    return [of_trainer, site.gossip.events[:4]]


def _averages() -> dict[str, float]:
    """The site makes 10 of 40 steps, so it ends in its third epoch."""
    from lightning.pytorch import callbacks

    site, swa = for_lightning(""), callbacks.StochasticWeightAveraging(1.0, swa_epoch_start=7)
    module = _fit([swa, site], max_epochs=10)
    found = {"total": site.gossip.total, "swa": swa.n_averaged, "weight": module.weight}
    found |= {"batches": module.norm.num_batches_tracked, "mean": module.norm.running_mean}
    ema = callbacks.EMAWeightAveraging(decay=0.5, update_starting_at_step=30, update_every_n_steps=2)
    _fit([for_lightning(""), ema], max_epochs=10)
    return {name: float(each) for name, each in (found | {"ema": ema._average_model.n_averaged}).items()}


def _all_events() -> list[Any]:
    from lightning.pytorch.callbacks import Timer

    vars(framework_site)["FrameworkGossip"] = _Gossip
    Timer.time_elapsed = lambda self, stage="train": float(self.start_time() is not None)
    found: list[Any] = []
    for run, ways in (_trainer_stop, TRAINER_STOPS), (_lightning_stop, LIGHTNING_STOPS):
        found.append({})
        for way in ways:
            _Gossip.has_means = "without" not in way
            found[-1][way] = " or ".join({run(way, order) for order in (1, -1)})
    found.append([*_swaps(1), *_swaps(-1)])
    _Gossip.stride = 4
    return [*found, _averages()]


@pytest.mark.scripts
def test_the_callbacks_tell_why_they_stop_and_let_averages_follow_the_run_in_any_order(group: StartGroup) -> None:
    ((trainer, lightning, swaps, averages),) = group(0, _all_events).results()

    assert trainer == TRAINER_STOPS
    assert lightning == LIGHTNING_STOPS
    assert swaps == [["mean", "in", "out", "replica"]] * 4
    # SWA has the weights before the last four epochs of the run, and the statistics of one pass over the data.
    assert averages == {"total": 40, "swa": 4, "weight": 7.5, "batches": 4, "mean": 3.5, "ema": 5}
