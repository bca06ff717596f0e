"""Tests that checks, evaluations and snapshots, which share a replica's one module, do not disturb each other."""

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load
from torch import nn
from torch.utils.data import Dataset

from grapevine.monitoring.report.model_file import pack_model
from grapevine.options.config import validated
from grapevine.training.chunks.accumulator import Accumulator, InFlight
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.model.checksums import ordered_checksum
from grapevine.training.model.replica import Replica, StateInUse
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.vector_pool import VectorPool
from tests.training.conformance.tasks import Classifier


class Backbone(Classifier):
    def model(self) -> nn.Module:
        self.net = nn.Sequential(nn.Linear(6, 8).requires_grad_(False), nn.Linear(8, 3))
        return self.net


@contextmanager
def long_evaluation(replica: Replica) -> Iterator[None]:
    """Keep the module on another thread, with changed frozen weights."""
    has_begun, may_end = threading.Event(), threading.Event()

    def evaluate() -> None:
        with suppress(SystemExit), replica.lend(replica.model.vector):
            replica.module.get_parameter("0.weight").fill_(7)
            has_begun.set()
            may_end.wait(60)

    (thread := threading.Thread(target=evaluate, daemon=True)).start()
    assert has_begun.wait(60)
    try:
        yield
    finally:
        may_end.set()
        thread.join()


def test_a_snapshot_never_has_the_writes_of_an_evaluation() -> None:
    replica = Replica(Backbone())
    with long_evaluation(replica), pytest.raises(StateInUse):
        replica.state_dict(seconds=0)
    assert replica.state_dict() == {}


def test_an_abandoned_evaluation_is_undone_at_once_and_not_again() -> None:
    replica = Replica(Backbone())
    with long_evaluation(replica):
        replica.model.recover(0)
        assert replica.state_dict() == {}
        replica.module.get_parameter("0.weight").fill_(1)
    assert replica.module.get_parameter("0.weight").eq(1).all()


def test_what_the_data_methods_write_to_frozen_weights_is_state() -> None:
    class Fitted(Backbone):
        def train_data(self) -> Dataset[Any]:
            self.net.get_parameter("0.bias").fill_(3)
            return super().train_data()

    (without_data := Replica(Fitted())).load_state_dict(Replica(Fitted()).check().state_dict(), {})
    assert without_data.module.get_parameter("0.bias").eq(3).all()


def test_the_model_gets_the_attributes_that_the_data_methods_set() -> None:
    class Sized(Classifier):
        width = 1

        def train_data(self) -> Dataset[Any]:
            self.width = 5
            return super().train_data()

        def model(self) -> nn.Module:
            return nn.Sequential(nn.Linear(6, self.width), nn.Linear(self.width, 3))

    assert Replica(Sized()).check().model.layout.shapes[0] == (5, 6)


@pytest.mark.parametrize(("factor", "expected"), [(2.0, 2e-3), (0.01, 1e-3)])
def test_a_scaled_default_rate_suits_adam(factor: float, expected: float) -> None:
    class Scaled(Classifier):
        def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float) -> Any:
            return torch.optim.Adam(params.values(), lr * factor)

    model = Replica(task := Scaled()).model
    optimizer = MasterOptimizer(task, model.layout, model.vector.clone(), is_lr_given=False)
    assert optimizer.rule.peak_rate == pytest.approx(expected)


@pytest.mark.parametrize("single_buffer", [False, True])
def test_kept_gradients_have_the_sums_of_copied_ones(single_buffer: bool) -> None:
    def sums(*, has_pool: bool) -> Iterator[torch.Tensor]:
        replica = Replica(Classifier())
        pool = VectorPool(replica.model.layout.dim, replica.model.device) if has_pool else None
        worker = LocalGradientWorker(replica.task, replica.model, replica.train_data, pool=pool)
        accumulator = Accumulator(worker.dim, 2, InFlight.CARRY, single_buffer=single_buffer, pool=pool)
        for round, chunks in enumerate(np.arange(32).reshape(4, 2, 4)):
            accumulator.open(round)
            for indices in chunks:
                accumulator.start_chunk(4)
                accumulator.finish(worker.compute(indices))
            done = accumulator.close(round, "quota")
            worker.compute(np.arange(4))  # a straggler's pass must not overwrite the result
            yield done.grad_sum.clone()

    torch.testing.assert_close([*sums(has_pool=True)], [*sums(has_pool=False)], rtol=0, atol=0)


@pytest.mark.parametrize("size", [8, 1 << 14])
def test_a_mask_whose_values_swap_places_has_changed(size: int) -> None:
    mask = (torch.arange(size) % 2).float()
    assert len({ordered_checksum(each) for each in (mask, mask.clone(), mask.roll(1), -mask, mask * 0)}) == 4


def test_an_average_that_a_layer_hides_is_state() -> None:
    class Hidden(Backbone):
        def model(self) -> nn.Module:
            vars(super().model())["ema"] = nn.Linear(1, 1).requires_grad_(False)
            return self.net

    trained, other = Replica(Hidden()), Replica(Hidden())
    assert trained.state_dict() == {}
    vars(trained.module)["ema"].bias.fill_(5)
    other.load_state_dict(trained.state_dict(), {})
    assert vars(other.module)["ema"].bias == 5


def test_the_best_model_of_a_task_includes_the_final_one() -> None:
    class Best(Classifier):
        def evaluate(self, model: nn.Module) -> dict[str, float]:
            self.best = deepcopy(model.state_dict())
            return {}

        def saved_state(self, model: nn.Module) -> Any:
            return self.best

    replica = Replica(Best())
    packed = pack_model(validated({}), replica, torch.ones_like(replica.model.vector), {})
    assert load(b"".join(packed.pieces))["0.bias"].eq(1).all()
    assert not packed.error


def test_a_gradient_hook_sees_the_gradient_of_the_mean() -> None:
    replica = Replica(Classifier())
    for param in replica.module.parameters():
        param.register_hook(torch.ones_like)  # type: ignore[no-untyped-call]
    worker = LocalGradientWorker(replica.task, replica.model, replica.train_data)
    assert worker.compute(np.arange(6)).gradient.eq(6).all()
