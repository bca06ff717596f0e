"""The callbacks wait only for the means that their budget allows, and save no other model as the best one."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn

from grapevine.balancing.evaluation_pace import SHARE
from grapevine.callbacks import for_lightning, for_trainer, framework_site
from grapevine.sites.api.mean_pace import MeanPace
from grapevine.sites.channel.gossip import MixedModel
from tests.sites.api.groups import StartGroup

STEPS: Final = 12
#: The steps at which the budget allows a mean.
ALLOWED: Final = (4, 8)
DATA: Final[Any] = [{"labels": torch.zeros(1)}] * 2


@pytest.mark.parametrize("mean_seconds", [0.5, 8.0, 100.0])
@pytest.mark.parametrize("interval", [1.5, 100.0])
@pytest.mark.parametrize("is_slow", [False, True])
def test_a_site_on_a_slow_link_waits_within_its_share(mean_seconds: float, interval: float, is_slow: bool) -> None:
    now = waited = 0.0

    def show(limit: float) -> bool:
        nonlocal now, waited
        now, waited = now + min(limit, mean_seconds), waited + min(limit, mean_seconds)
        return mean_seconds <= limit

    pace, shown = MeanPace(lambda: now), []
    while now < 20_000:
        now += interval
        shown.append(pace.show(show, 600.0, MixedModel(seconds_per_model=4.0 * is_slow)))
        assert not is_slow or waited <= 1.01 * SHARE * now
    assert sum(shown) >= 3 if is_slow else all(shown)


class _Gossip:
    """The model's weight is the step, and that of a mean is its negative."""

    is_over, has_own_data, data = False, False, Mock(spec_set=["share", "see_batch"], share=None)

    def __init__(self, model: Any, *_: Any, **__: Any) -> None:
        self.weight, self.step, self.asked = model.weight.detach(), 0, list[int]()

    def foresee(self, named: list[Tensor], guessed: list[Tensor], names: set[str]) -> None:
        assert [*named, *guessed] == []

    def __enter__(self) -> _Gossip:
        return self

    def set_total(self, total: float, *, is_estimate: bool) -> None:
        self.total = total

    def log_loss(self, loss: object) -> None:
        self.loss = loss

    def log_metrics(self, metrics: object) -> None:
        self.metrics = metrics

    def advance(self) -> None:
        assert self.weight == self.step
        self.step += 1
        self.weight.fill_(self.step)

    @contextmanager
    def mean(self, *, budgeted: bool) -> Iterator[bool]:
        self.asked.append(self.step)
        has_mean = self.step in ALLOWED or not budgeted
        self.weight.fill_(-self.step if has_mean else self.step)
        yield has_mean
        self.weight.fill_(self.step)

    def end_training(self, reason: str) -> None:
        self.weight.fill_(-self.step)

    def begin_iteration(self) -> None:
        assert self.weight == self.step

    def end_iteration(self, *, is_step: bool) -> int:
        return is_step

    def agreement(self) -> None:
        assert self.weight == -self.step

    def close(self) -> None:
        assert self.weight == -self.step


def _loss(model: Any, site: Any) -> Tensor:
    """Every replica seems better than the best mean, which is that of step 8."""
    if model.training:
        site.gossip.advance()
    weight: Tensor = model.weight
    return 0 * weight.sum() + (abs(weight.item() + 8) + 1 if weight < 0 else 0.0)


def _with_trainer(options: dict[str, Any]) -> tuple[list[int], list[int], dict[int, float], str | None]:
    import transformers
    from safetensors.torch import load_file

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(1))

        def forward(self, labels: Tensor) -> dict[str, Tensor]:
            return {"loss": _loss(self, site)}

    site = for_trainer("")
    options = {"use_cpu": True, "disable_tqdm": True, "save_steps": 2, "per_device_train_batch_size": 1} | options
    arguments = transformers.TrainingArguments(str(len(options)), max_steps=STEPS, learning_rate=0.0, **options)
    trainer = transformers.Trainer(Model(), arguments, train_dataset=DATA, eval_dataset=DATA, callbacks=[site])
    trainer.train()
    files = Path(arguments.output_dir).glob("checkpoint-*/model.safetensors")
    saved = {int(each.parent.name.split("-")[1]): load_file(each)["weight"].item() for each in files}
    evaluated = [each["step"] for each in trainer.state.log_history if "eval_loss" in each]
    return site.gossip.asked, evaluated, saved, trainer.state.best_model_checkpoint


def _with_lightning(monitor: str | None) -> tuple[list[int], float]:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(1))

        def training_step(self, batch: Any) -> Tensor:
            return _loss(self, site)

        def validation_step(self, batch: Any) -> None:
            self.log("loss", _loss(self, site))

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.0)

    site, best = for_lightning(""), lightning.pytorch.callbacks.ModelCheckpoint(str(monitor), monitor=monitor)
    trainer = lightning.Trainer(max_steps=STEPS, callbacks=[site, best], logger=False, enable_progress_bar=False)
    loader = torch.utils.data.DataLoader(DATA)
    trainer.fit(Module(), loader, loader if monitor else None)
    assert best.save_top_k == 1
    return site.gossip.asked, torch.load(best.best_model_path)["state_dict"]["weight"].item()


def _train_all() -> list[Any]:
    vars(framework_site)["FrameworkGossip"] = _Gossip
    by_epoch = {"eval_strategy": "epoch"}
    runs = [_with_trainer(each) for each in ({}, by_epoch, by_epoch | {"metric_for_best_model": "loss"})]
    return [*runs, _with_lightning(None), _with_lightning("loss")]


@pytest.mark.scripts
def test_only_evaluations_ask_for_a_mean_and_only_a_mean_is_the_best_model(group: StartGroup) -> None:
    ((saving, evaluating, ranking, lightning_saving, lightning_ranking),) = group(0, _train_all).results()
    epochs, saved = [2, 4, 6, 8, 10], {2: 2, 4: -4, 6: 6, 8: -8, 10: 10, 12: -12}

    assert saving == ([], [], {step: step for step in epochs} | {12: -12}, None)
    assert evaluating == (epochs, [*epochs, 12], saved, None)
    assert ranking[:3] == (epochs, [4, 8, 12], saved)
    assert ranking[3].endswith("checkpoint-8")
    assert lightning_saving == ([], -12)
    assert lightning_ranking == (epochs, -8)
