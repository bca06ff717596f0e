"""Lightning's schedulers, limits and finetuning follow the run. The site has no daemon, and jumps by a fixed number of steps."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, Final
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, lr_scheduler
from torch.utils.data import DataLoader

from grapevine import ClusterError
from grapevine.callbacks.lightning_schedules import LightningSchedules
from grapevine.sites.api.gossip import FrameworkGossip
from grapevine.sites.api.loop_steps import LoopSteps
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.channel.gossip import MixedModel, SiteStanding

pytestmark = [pytest.mark.scripts, pytest.mark.filterwarnings("ignore")]

BATCHES: Final = 11
QUIET: Final = ("logger", "enable_progress_bar", "enable_checkpointing", "enable_model_summary")


def _joined(module: Any, plan: LightningSchedules, first: int, pace: int) -> FrameworkGossip:
    def after_step(step: int, total: float) -> MixedModel:
        return MixedModel(standing=SiteStanding(step + pace - 1))

    optimizers = module.trainer.optimizers
    gossip = FrameworkGossip(module, optimizers, "nowhere", scheduler=plan.schedulers)
    own = Mock(ring=None, daemon=None, mixes_gradients=False, ranks=Ranks(), leader=Mock(after_step=after_step))
    own.replica, own.request = Replica(module, optimizers, plan.unfreezes), Mock(has_own_data=False, options={})
    own.states.has_objects, own.signals.held, position = False, 0, gossip._position
    position.begin(first, MixedModel(), keeps_training=False)
    position.set_total(plan.total)
    loop = LoopSteps(module, own, position, Mock(), Mock(), Mock())
    end = Mock(set_total=lambda total, is_estimate: position.set_total(total))
    vars(gossip).update(_own=own, _loop=loop, _end=end, _state="training")
    return gossip


def _fit(
    configure: Callable[[Any], Any], pace: int | None, first: int = 0, callbacks: Sequence[Any] = (), **options: Any
) -> dict[int, list[float]]:
    """Return the learning rates in each step. Without a `pace`, Lightning trains alone. With two optimizers, it trains a GAN."""
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.backbone, self.head = nn.Linear(1, 1), nn.Linear(1, 1)
            self.automatic_optimization = configure is not _gan

        def on_train_start(self) -> None:
            if pace:
                self.plan = LightningSchedules(self.trainer)
                self.gossip = _joined(self, self.plan, first, pace)
                self.plan.begin(self.gossip)
                ending.callback(self.plan.end)

        def training_step(self, batch: Tensor, number: int) -> Tensor:
            if pace:
                self.plan.begin_batch(self.gossip)
            step = self.gossip.step if pace else self.global_step if self.automatic_optimization else len(rates)
            rates[step] = [group["lr"] for each in self.trainer.optimizers for group in each.param_groups]
            for each in () if self.automatic_optimization else self.optimizers()[: 1 + (len(rates) % 5 == 1)]:
                each.step()
            loss: Tensor = 0 * self.head(self.backbone(batch)).sum()
            return loss

        def on_train_batch_end(self, *_: Any) -> None:
            if pace:
                self.plan.end_batch(self.gossip)
                self.trainer.should_stop |= self.gossip.step >= self.gossip.total

        def configure_optimizers(self) -> Any:
            return configure(self)

    rates, data = dict[int, list[float]](), DataLoader[Any](torch.ones(BATCHES, 1))  # type: ignore[arg-type]
    with ExitStack() as ending:
        lightning.Trainer(callbacks=[*callbacks], **dict.fromkeys(QUIET, False), **options).fit(Module(), data)
    return rates


def _gan(module: Any) -> list[SGD]:
    return [SGD(each.parameters()) for each in (module.head, module.backbone)]


def _decaying(**config: Any) -> Callable[[Any], Any]:
    def configure(module: Any) -> Any:
        optimizer = SGD(module.head.parameters(), 1.0)
        return [optimizer], [{"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.9), **config}]

    return configure


def _check_rates(site: dict[int, list[float]], alone: dict[int, list[float]], pace: int) -> None:
    assert max(alone) - pace < max(site) <= max(alone)
    assert site == {step: pytest.approx(alone[step]) for step in site}


@pytest.mark.parametrize(("pace", "first"), [(1, 0), (1, 7), (2, 0), (9, 0)])
@pytest.mark.parametrize("accumulated", [1, 2])
@pytest.mark.parametrize(("interval", "frequency"), [("epoch", 1), ("epoch", 2), ("step", 1), ("step", 3)])
def test_a_scheduler_has_the_rates_of_one_process(
    interval: str, frequency: int, accumulated: int, pace: int, first: int
) -> None:
    configure, options = (
        _decaying(interval=interval, frequency=frequency),
        dict[str, Any](max_epochs=5, accumulate_grad_batches=accumulated),
    )
    _check_rates(_fit(configure, pace, first, **options), _fit(configure, None, **options), pace)


@pytest.mark.parametrize("pace", [1, 3])
@pytest.mark.parametrize("limit", [{"max_steps": 72}, {"max_epochs": 5}])
def test_a_gan_makes_the_steps_that_its_limit_stands_for(limit: dict[str, Any], pace: int) -> None:
    _check_rates(_fit(_gan, pace, **limit), _fit(_gan, None, **limit), pace)


@pytest.mark.parametrize(("pace", "first"), [(1, 0), (4, 0), (1, 3 * BATCHES + 1), (BATCHES + 7, 0)])
@pytest.mark.parametrize("interval", [None, "epoch", "step"])
def test_a_backbone_is_unfrozen_in_the_epoch_of_the_run(interval: str | None, pace: int, first: int) -> None:
    from lightning.pytorch.callbacks import BackboneFinetuning

    configure = _decaying(interval=interval) if interval else lambda module: SGD(module.head.parameters())
    alone, site = (
        _fit(configure, each, step, [BackboneFinetuning(2)], max_epochs=5) for each, step in ((None, 0), (pace, first))
    )
    assert [len(alone[2 * BATCHES + each]) for each in (-1, 0)] == [1, 2]
    _check_rates(site, alone, pace)


def test_a_scheduler_without_a_position_is_refused_with_advice_for_a_callback() -> None:
    def configure(module: Any) -> Any:
        optimizers, (config,) = _decaying()(module)
        del config["scheduler"].last_epoch
        return optimizers, [config]

    with pytest.raises(ClusterError, match="configure_optimizers"):
        _fit(configure, 1, max_epochs=1)
