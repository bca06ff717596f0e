"""Tests the shared gradients with the optimizers and loops of other frameworks, if these are installed."""

import pytest
import torch
from torch import Tensor
from torch.nn.functional import mse_loss
from torch.optim import Adam, AdamW, Optimizer
from torch.utils.data import DataLoader

from tests.scripts.loader.two_processes import STEPS, Machine, Share, batches, check, make_model, train

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def train_with_accelerate(machine: Machine) -> list[Tensor]:
    Accelerator = pytest.importorskip("accelerate").Accelerator

    model = make_model()
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    optimizer = AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
    model, optimizer, schedule = accelerator.prepare(model, optimizer, schedule)
    for x, y in batches(machine):
        with accelerator.accumulate(model):
            accelerator.backward(mse_loss(model(x), y))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
    return [*model.parameters()]


def test_accelerate(share: Share) -> None:
    result = check(share, train_with_accelerate)
    assert result.num_sums == result.num_steps == STEPS // 2


def train_with_adafactor(machine: Machine) -> list[Tensor]:
    Adafactor = pytest.importorskip("transformers").Adafactor

    return train(machine, Adafactor, lr=None)


def test_an_optimizer_without_a_learning_rate(share: Share) -> None:
    check(share, train_with_adafactor)


def train_with_lightning(machine: Machine) -> list[Tensor]:
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):  # type: ignore[misc,name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.model = make_model()

        def training_step(self, batch: tuple[Tensor, Tensor]) -> Tensor:
            return mse_loss(self.model(batch[0]), batch[1])

        def configure_optimizers(self) -> Optimizer:
            return Adam(self.parameters(), lr=0.01)

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=1,
        accumulate_grad_batches=2,
        gradient_clip_val=0.5,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module()
    trainer.fit(module, DataLoader([*batches(machine)], batch_size=None))  # type: ignore[arg-type]
    return [*module.parameters()]


@pytest.mark.filterwarnings("ignore")
def test_lightning(share: Share) -> None:
    result = check(share, train_with_lightning)
    assert result.num_sums == result.num_steps == STEPS // 2
