"""Recipes with Lightning."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, OneCycleLR, StepLR
from torch.utils.data import DataLoader, TensorDataset

from grapevine.callbacks import for_lightning
from tests.sites.api.groups import X, Y, network
from tests.sites.conformance.optimizers import MasterSGD
from tests.sites.conformance.places import STEPS, Outcome, Place

#: Each epoch has this many steps.
EPOCH = 20


def _fit(
    place: Place,
    net: nn.Module,
    configure: Callable[[], Any],
    callbacks: Sequence[Any] = (),
    *,
    slowdown: int = 1,
    is_manual: bool = False,
    **options: Any,
) -> Outcome:
    import lightning

    # The step of the slow site must jump, although it has other classes.
    sites = place.callbacks(partial(for_lightning, compare_classes=slowdown == 1))

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.backbone, self.net, self.automatic_optimization = next(net.children()), net, not is_manual

        def training_step(self, batch: list[Tensor]) -> Tensor:
            place.compute(slowdown=slowdown)
            optimizers = self.trainer.optimizers
            place.note_rates(sites[0].gossip.step if sites else self.global_step // len(optimizers), *optimizers)
            loss = nn.functional.cross_entropy(self.net(batch[0].to(next(self.parameters()))).float(), batch[1])
            if is_manual:
                self.zero_grad()
                self.manual_backward(loss)
                for optimizer, scheduler in zip(self.optimizers(), self.lr_schedulers(), strict=True):
                    optimizer.step()
                    scheduler.step()
            return loss

        def configure_optimizers(self) -> Any:
            return configure()

    quiet = dict.fromkeys(["logger", "enable_progress_bar", "enable_checkpointing", "enable_model_summary"], False)
    rows, module = place.rows[: EPOCH * place.batch_size], Module()
    trainer = lightning.Trainer(callbacks=[*callbacks, *sites], **{"max_epochs": STEPS // EPOCH} | quiet | options)
    trainer.fit(module, DataLoader(TensorDataset(X[rows], Y[rows]), place.batch_size, shuffle=True))
    return place.outcome(net)


def master_weights(place: Place) -> Outcome:
    net = network().bfloat16()
    return _fit(place, net, lambda: MasterSGD(net.parameters(), 0.2))


def ema(place: Place) -> Outcome:
    from lightning.pytorch.callbacks import EMAWeightAveraging

    net = network()
    return _fit(place, net, lambda: Adam(net.parameters(), 0.01), [EMAWeightAveraging(decay=0.9)])


def swa(place: Place) -> Outcome:
    from lightning.pytorch.callbacks import StochasticWeightAveraging

    net = network()
    return _fit(place, net, lambda: SGD(net.parameters(), 0.2), [StochasticWeightAveraging(0.2, 0.5)])


def schedule_by_epochs(place: Place) -> Outcome:
    optimizer = Adam((net := network()).parameters(), 0.02)
    return _fit(place, net, lambda: ([optimizer], [StepLR(optimizer, 2, 0.3)]), slowdown=2)


def two_schedules(place: Place) -> Outcome:
    first, _, last = (net := network()).children()
    optimizers = [Adam(first.parameters(), 0.01), SGD(last.parameters(), 0.1)]
    schedulers = [LinearLR(optimizers[0], 1.0, 0.0, STEPS), CosineAnnealingLR(optimizers[1], STEPS)]
    return _fit(place, net, lambda: (optimizers, schedulers), slowdown=2, is_manual=True)


def skipped_float16_steps(place: Place) -> Outcome:
    from lightning.pytorch.plugins import MixedPrecision

    optimizer = Adam((net := network()).parameters())
    schedule = {"scheduler": OneCycleLR(optimizer, 0.02, total_steps=STEPS), "interval": "step"}
    precision = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 2.0**22))
    return _fit(place, net, lambda: ([optimizer], [schedule]), slowdown=2, plugins=[precision])


def unfrozen_backbone(place: Place) -> Outcome:
    """The backbone is too narrow for its random features to suffice."""
    from lightning.pytorch.callbacks import BackboneFinetuning

    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(16, 4), head := nn.Linear(4, 6))
    finetuning = BackboneFinetuning(2, backbone_initial_ratio_lr=1.0)
    return _fit(place, net, lambda: Adam(head.parameters(), 0.02), [finetuning], max_epochs=2 * STEPS // EPOCH)
