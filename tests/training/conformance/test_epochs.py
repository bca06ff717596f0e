"""Compares epochs, schedulers, hooks and samplers with a plain loop over a DataLoader."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.optim import lr_scheduler
from torch.utils.data import BatchSampler, DataLoader, Sampler, TensorDataset, WeightedRandomSampler

import grapevine
from grapevine.options.config import Config
from grapevine.tasks.launch.single_machine import SingleMachine
from tests.daemon.rig import Rig
from tests.nightly import nightly_except
from tests.training.conformance.compare import State, assert_same, file_of, settings_of, simulated_file
from tests.training.conformance.idioms import Params
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import run_peers

pytestmark = pytest.mark.slow

SIZE, BATCH, EPOCHS, LR = 24, 8, 6, 0.2


class InOrder(grapevine.Task):
    loader: Any = {"shuffle": False}  # type: ignore[misc]  # noqa: RUF012
    weight = 1.0

    def model(self) -> nn.Module:
        self.net = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
        return self.net

    def _data(self, seed: int) -> TensorDataset:
        return TensorDataset(
            torch.randn(SIZE, 4, generator=torch.Generator().manual_seed(seed)), (torch.arange(SIZE) % 4 == 0).long()
        )

    def train_data(self) -> TensorDataset:
        return self._data(1)

    def test_data(self) -> TensorDataset:
        return self._data(2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets) * (self.weight if self.net.training else 1.0)

    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        self.sgd = optim.SGD(params.values(), lr, momentum=0.5, weight_decay=0.01)
        return self.with_schedulers()

    def with_schedulers(self) -> Any:
        return self.sgd

    def step_schedulers(self, made: Any, loss: float) -> None:
        """Do what a plain loop does after an epoch."""


class PerEpoch(InOrder):
    def with_schedulers(self) -> Any:
        return [self.sgd], [lr_scheduler.StepLR(self.sgd, 2, 0.3)]

    def step_schedulers(self, made: Any, loss: float) -> None:
        made[1][0].step()


class Plateau(InOrder):
    def with_schedulers(self) -> Any:
        plateau = lr_scheduler.ReduceLROnPlateau(self.sgd, factor=0.3, patience=1, threshold=0.05)
        return {"optimizer": self.sgd, "lr_scheduler": {"scheduler": plateau, "monitor": "val_loss"}}

    def step_schedulers(self, made: Any, loss: float) -> None:
        made["lr_scheduler"]["scheduler"].step(loss)


class Weighted(InOrder):
    def train_data(self) -> TensorDataset:
        labels = (data := super().train_data()).tensors[1]
        weights = (1 / labels.bincount()[labels]).tolist()
        self.loader = {"sampler": WeightedRandomSampler(weights, 16, generator=torch.Generator().manual_seed(5))}
        return data


class Rotating(Sampler[int]):
    """Its order depends on how often it was iterated."""

    count = 0

    def __iter__(self) -> Iterator[int]:
        self.count += 5
        return ((i * 7 + self.count) % SIZE for i in range(SIZE - 4))


class Batched(InOrder):
    """The last batch of an epoch has half the size."""

    def __init__(self) -> None:
        self.loader = {"batch_sampler": BatchSampler(Rotating(), BATCH, drop_last=False)}


class Hooked(PerEpoch):
    """Changes a loss weight, the rate and the trainable layers, in ways that depend on their order."""

    @grapevine.hook
    def on_train_epoch_start(self, progress: grapevine.Progress) -> None:
        self.net[0].requires_grad_(progress.epoch not in (0, 4))
        if progress.epoch == 2:
            self.sgd.param_groups[0]["lr"] = 0.1

    @grapevine.hook
    def on_validation_end(self, progress: grapevine.Progress) -> None:
        self.weight = self.weight / 2 + progress.metrics["loss"]

    @grapevine.hook
    def on_train_epoch_end(self) -> None:
        self.weight *= 0.9


def plain_loop(kind: type[InOrder]) -> State:
    task: Any = kind()
    torch.manual_seed(0)
    model, data = task.model(), task.train_data()
    made = task.optimizer(dict(model.named_parameters()), "sgd", LR)
    loader = DataLoader(data, **task.loader | ({} if kind is Batched else {"batch_size": BATCH}))
    for epoch in range(EPOCHS):
        if kind is Hooked:
            task.on_train_epoch_start(grapevine.Progress(epoch, EPOCHS, 0, 0, {}, False))
        for inputs, labels in loader:
            model.train().zero_grad()
            task.loss(model(inputs), labels).backward()
            task.sgd.step()
        inputs, labels = task.test_data().tensors
        loss = task.loss(model.eval()(inputs), labels).item()
        if kind is Hooked:
            task.on_validation_end(grapevine.Progress(epoch, EPOCHS, 0, 0, {"loss": loss}, False))
            task.on_train_epoch_end()
        task.step_schedulers(made, loss)
    assert (task.sgd.param_groups[0]["lr"] < LR / 3) == (kind in (PerEpoch, Plateau, Hooked))
    return dict(model.state_dict())


def settings(kind: type[InOrder], algorithm: str, **options: Any) -> Config:
    peers = {"dpsgd": 1, "shared-batch": 3}.get(algorithm, 2)
    usual = {
        "algorithm": algorithm,
        "max_rounds": None,
        "max_epochs": EPOCHS,
        "lr": LR,
        "chunks": 1,
        "chunk_seconds": 0.1,
    }
    usual |= {"batch_size": BATCH, "closing": None} if algorithm == "shared-batch" else {"batch_size": BATCH // peers}
    usual |= {"batch_size": BATCH} if kind is Batched else {}
    return settings_of(kind, peers, **usual | options)


def files(config: Config) -> list[State]:
    async def main(loop: VirtualLoop) -> list[State]:
        rig = Rig(config).build()
        await rig.run()
        return [*map(file_of, rig.peers)]

    return run_peers(main)


KINDS = [PerEpoch, Plateau, Weighted, Batched, Hooked]
#: A peer of a ring computes whole batches of a batch sampler, so its steps are larger than those of the plain loop.
CASES = [(kind, name) for kind in KINDS for name in ("dpsgd", "shared-batch", "ring-all-reduce", "sync-sgd")]
CASES = [(kind, name) for kind, name in CASES if kind is not Batched or name in ("dpsgd", "shared-batch")]


@pytest.mark.parametrize(("kind", "algorithm"), CASES)
def test_real_and_simulated_peers_equal_a_plain_loop(kind: type[InOrder], algorithm: str) -> None:
    config, expected = settings(kind, algorithm), plain_loop(kind)
    for file in files(config):
        assert_same(file, expected)
    assert_same(simulated_file(config), expected, "the simulation")


@pytest.mark.parametrize("algorithm", nightly_except(["dpsgd", "shared-batch", "ring-all-reduce"], "shared-batch"))
@pytest.mark.parametrize("kind", KINDS)
def test_a_resume_changes_nothing(kind: type[InOrder], algorithm: str, tmp_path: Path) -> None:
    expected = plain_loop(kind) if (kind, algorithm) in CASES else files(settings(kind, algorithm))[0]
    for epochs in (2.3, 3, 4.6):
        files(settings(kind, algorithm, max_epochs=epochs, checkpoint=tmp_path))
    for file in files(settings(kind, algorithm, checkpoint=tmp_path)):
        assert_same(file, expected)


@pytest.mark.parametrize("kind", [Plateau, Weighted, Hooked])
def test_the_single_machine_baseline_equals_a_plain_loop(kind: type[InOrder]) -> None:
    machine = SingleMachine(settings(kind, "dpsgd"))
    for _ in range(int(machine.length.sample_limit) // BATCH):
        machine.step(0.0)
    torch.testing.assert_close(machine.params, torch.cat([each.flatten() for each in plain_loop(kind).values()]))
