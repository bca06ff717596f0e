"""A Hugging Face Trainer and a Lightning Trainer are two sites of one run."""

import os
import re
import time
from pathlib import Path
from typing import Any, Final

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from grapevine.callbacks import for_lightning, for_trainer
from grapevine.launch.addresses import free_address
from tests.ports import free_block
from tests.sites.api.groups import StartGroup, X, Y, flat, network, rank, wait_for_state

pytestmark = [pytest.mark.scripts, pytest.mark.usefixtures("frameworks")]

STEPS: Final = 60
DATA: Final = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.net = network()

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        time.sleep(0.1 * self.training)
        return {"loss": nn.functional.cross_entropy(self.net(x), labels)}


def _shown(port: int, loss: float) -> dict[str, Any]:
    """Wait until the page of a site shows this validation loss, and return its state."""
    return wait_for_state(port, lambda state: state["evaluation"].get("loss") == pytest.approx(loss, rel=1e-4))


def _with_trainer(address: str, algorithm: str) -> tuple[Tensor, int]:
    import transformers

    os.environ.update(RANK=str(rank()), LOCAL_RANK=str(rank()), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # the group exists already
    options = {"use_cpu": True, "ddp_backend": "gloo", "disable_tqdm": True, "eval_strategy": "steps", "eval_steps": 5}
    arguments = transformers.TrainingArguments("out", max_steps=STEPS, learning_rate=0.02, logging_steps=2, **options)
    model, callback = Classifier(), for_trainer(address, algorithm=algorithm, peers=2, metrics_port=-1)
    trainer = transformers.Trainer(model, arguments, train_dataset=DATA, eval_dataset=DATA[:16], callbacks=[callback])
    model.register_forward_hook(lambda *_: time.sleep(0.15))  # Lightning is faster, also on a busy host
    trainer.train()
    assert [each["step"] for each in trainer.state.log_history if "eval_loss" in each][-1] == trainer.state.global_step
    return flat(model), trainer.state.global_step


def _with_lightning(address: str, algorithm: str) -> tuple[Tensor, int]:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.layers = network()

        def training_step(self, batch: dict[str, Tensor]) -> Tensor:
            time.sleep(0.02)
            return nn.functional.cross_entropy(self.layers(batch["x"]), batch["labels"])

        def validation_step(self, batch: dict[str, Tensor]) -> None:
            self.layers(batch["x"])

        def configure_optimizers(self) -> Any:
            # The ring needs the same groups at all sites, and these are those of the Trainer.
            groups = [{"params": [each for each in self.parameters() if each.dim() == dim]} for dim in (2, 1)]
            optimizer = torch.optim.AdamW(groups, 0.02, weight_decay=0.0)
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module, callback = Module(), for_lightning(address, algorithm=algorithm, peers=2, metrics_port=-1)
    options = {"logger": False, "enable_progress_bar": False, "val_check_interval": 50}
    trainer = lightning.Trainer(max_steps=STEPS, callbacks=[callback], accumulate_grad_batches=2, **options)
    data: Any = DATA
    trainer.fit(module, torch.utils.data.DataLoader(data, 8, shuffle=True), torch.utils.data.DataLoader(data[:8], 8))
    return flat(module), trainer.global_step


@pytest.mark.parametrize("algorithm", ["dpsgd", pytest.param("ring-all-reduce", marks=pytest.mark.nightly)])
def test_a_slow_trainer_stops_with_lightning_and_saves_the_final_mean(
    algorithm: str, group: StartGroup, tmp_path: Path
) -> None:
    sites = [
        group(2, _with_trainer, address := free_address(), algorithm),
        group(0, _with_lightning, address, algorithm),
    ]
    (weights, trainer_steps), *others = (each for site in sites for each in site.results())

    assert trainer_steps < STEPS
    assert all(torch.equal(weights, each) for each, _ in others)
    (model := Classifier()).load_state_dict(load_file(tmp_path / f"out/checkpoint-{trainer_steps}/model.safetensors"))
    assert torch.equal(flat(model), weights)
    assert (model.net(X).argmax(1) == Y).float().mean() > 0.9
    assert not any("grapevine: warning" in site.output for site in sites)
    scales_rates = {bool(re.search("plan: .*model weights, learning-rate scaling", site.output)) for site in sites}
    assert scales_rates == {algorithm == "dpsgd"}


def _evaluating_trainer(port: int, options: dict[str, Any]) -> list[dict[str, Any]]:
    import transformers

    class Reader(transformers.TrainerCallback):  # type: ignore[misc]
        def on_evaluate(self, *_: Any, metrics: dict[str, float], **__: Any) -> None:
            states.append(wait_for_state(port, bool) if options else _shown(port, metrics["eval_loss"]))

    states: list[dict[str, Any]] = []
    common = {"use_cpu": True, "disable_tqdm": True, "eval_strategy": "steps", "save_strategy": "no"}
    transformers.Trainer(
        Classifier(),
        transformers.TrainingArguments("out", max_steps=4, eval_steps=2, learning_rate=0.02, **common),
        train_dataset=DATA,
        eval_dataset=DATA[:16],
        compute_metrics=lambda _: {"accuracy": 0.5, "f1/macro": 0.25, "report": "text"},
        callbacks=[for_trainer(free_address(), peers=2, min_peers=1, metrics_port=port, **options), Reader()],
    ).train()
    return states


def _evaluating_lightning(port: int, options: dict[str, Any]) -> list[dict[str, Any]]:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.classifier = Classifier()

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            self.log("of_training", 1.0)
            return self.classifier(**batch)

        def validation_step(self, batch: dict[str, Tensor]) -> None:
            self.log_dict({"val_loss": self.classifier(**batch)["loss"], "val_acc": 0.5, "f1/macro": 0.25})

        def on_validation_end(self) -> None:
            states.append(_shown(port, float(self.trainer.callback_metrics["val_loss"])))

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), 0.02)

    states: list[dict[str, Any]] = []
    common = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False, "num_sanity_val_steps": 0}
    callback, data = for_lightning(free_address(), peers=2, min_peers=1, metrics_port=port), DATA[:16]
    loader = torch.utils.data.DataLoader[Any](data, 8)  # type: ignore[arg-type]
    lightning.Trainer(max_steps=4, callbacks=[callback], **common).fit(Module(), loader, loader)
    return states


@pytest.mark.parametrize("train", [_evaluating_trainer, _evaluating_lightning])
def test_a_callback_reports_each_evaluation_and_that_of_the_final_mean(train: Any, group: StartGroup) -> None:
    (states,) = group(0, train, free_block(1), {}).results()

    assert [(each["evaluated"]["round"], each["evaluated"]["model"]) for each in states] == [(2, "mean"), (4, "mean")]
    for each in states:
        assert each["evaluation"] | {"loss": 0} == {"loss": 0, "accuracy": 0.5, "f1/macro": 0.25}


@pytest.mark.nightly
def test_a_callback_reports_no_evaluation_of_private_data(group: StartGroup) -> None:
    (states,) = group(0, _evaluating_trainer, free_block(1), {"partition": "own"}).results()
    assert [each["evaluation"] for each in states] == [{}, {}]


def _twice(framework: str) -> list[Tensor]:
    """Run the same program again after its end, and return the weights after each run."""
    address, weights = free_address(), []
    options = {"peers": 2, "min_peers": 1, "metrics_port": -1, "checkpoint": "saved"}
    for _ in range(2):
        model = Classifier()
        (_train if framework == "trainer" else _fit)(model, address, options)
        weights.append(flat(model))
    return weights


def _train(model: Classifier, address: str, options: dict[str, Any]) -> None:
    import transformers

    common = {"use_cpu": True, "disable_tqdm": True, "lr_scheduler_type": "constant"}
    arguments = transformers.TrainingArguments("out", max_steps=3, learning_rate=0.02, **common)
    transformers.Trainer(model, arguments, train_dataset=DATA, callbacks=[for_trainer(address, **options)]).train()


def _fit(model: Classifier, address: str, options: dict[str, Any]) -> None:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.classifier = model

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.classifier(**batch)

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), 0.02)
            return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LinearLR(optimizer), "interval": "step"}]

    common = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(max_steps=3, callbacks=[for_lightning(address, **options)], **common)
    trainer.fit(Module(), torch.utils.data.DataLoader[Any](DATA, 8))  # type: ignore[arg-type]


@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_a_callback_that_resumes_a_finished_run_keeps_its_final_model(framework: str, group: StartGroup) -> None:
    ((first, second),) = group(0, _twice, framework).results()
    assert torch.equal(first, second)
