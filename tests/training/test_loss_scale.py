"""Tests that float16 autocast gets the gradients of a plain loop with `GradScaler`, and loses no pass to an overflow."""

import math

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from grapevine.channel.gradient_worker import CheckSplit
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.loss_scale import GROWTH_PASSES, INITIAL_SCALE, SEARCH_PASSES, LossScale
from grapevine.training.model.replica import Replica
from grapevine.training.task import Batch, Task, build_model

ALL = np.arange(16)


class Half(Task):
    """Its loss has this factor. The first layer is so large that its gradient moves during the backward pass."""

    def __init__(self, factor: float, dtype: torch.dtype | None = torch.float16, dropout: float = 0.0) -> None:
        self.factor, self.dtype, self.dropout = factor, dtype, dropout

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(128, 128), nn.Dropout(self.dropout), nn.Linear(128, 2))

    def train_data(self) -> TensorDataset:
        x = torch.randn(16, 128, generator=torch.Generator().manual_seed(0))
        return TensorDataset(x, (x[:, 0] > 0).long())

    def test_data(self) -> TensorDataset:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return self.factor * nn.functional.cross_entropy(outputs, targets)

    def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
        with torch.autocast("cpu", self.dtype, enabled=self.dtype is not None):
            outputs = batch.outputs(model).float()
        return self.loss(outputs, batch.targets), outputs


def worker_of(task: Task) -> LocalGradientWorker:
    return LocalGradientWorker(task, Replica(task).check().model, task.train_data())


@pytest.mark.slow
def test_tiny_gradients_equal_those_of_grad_scaler() -> None:
    task, scaler = Half(1e-7), torch.GradScaler("cpu")
    module = build_model(task, 0)
    scaler.scale(task.loss_and_outputs(module, Batch.of(task.train_data().tensors))[0]).backward()  # type: ignore[no-untyped-call]
    expected = torch.cat([p.grad.flatten() for p in module.parameters() if p.grad is not None]) / scaler.get_scale()
    assert expected.count_nonzero() > 0.9 * len(expected)
    assert torch.equal(worker_of(task).compute(ALL).gradient / 16, expected)


class Hidden(Half):
    """Only a reentrant checkpoint uses float16, so the autograd graph does not show it."""

    def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
        def forward(inputs: Tensor) -> Tensor:
            with torch.autocast("cpu", self.dtype, enabled=self.dtype is not None):
                outputs: Tensor = model(inputs)
            return outputs.float()

        inputs = batch.outputs(nn.Identity())
        outputs = checkpoint(forward, inputs.clone().requires_grad_(), use_reentrant=True)
        return self.loss(outputs, batch.targets), outputs


@pytest.mark.slow
def test_the_split_check_finds_float16_that_the_graph_hides() -> None:
    worker, full = worker_of(Hidden(1e-7)), worker_of(Half(1e-7, None)).compute(ALL).gradient
    assert (worker.compute(ALL).gradient - full).norm() > 0.5 * full.norm()
    assert not worker.check_split(CheckSplit(8, 4)).changes_loss
    assert (worker.compute(ALL).gradient - full).norm() < 1e-2 * full.norm()


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1e-7, 1e3, 1e6])
def test_gradients_of_any_size_are_close_to_those_of_float32(factor: float) -> None:
    workers = [worker_of(Half(factor, dtype, dropout=0.5)) for dtype in (torch.float16, None)]
    for worker in workers:
        worker.part_samples = 8
    half, full = (worker.compute(ALL, seed=3) for worker in workers)
    assert half.finite
    assert half.loss_sum == pytest.approx(full.loss_sum, rel=1e-2)
    assert (half.gradient - full.gradient).norm() < 1e-2 * full.gradient.norm()


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1e-7, 1e3])
def test_the_split_check_sees_through_underflow_and_overflow(factor: float) -> None:
    class Summed(Half):
        def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
            return super().loss(outputs, targets) * len(targets)

    assert not worker_of(Half(factor)).check_split(CheckSplit(32, 16)).warning
    assert "not a mean" in worker_of(Summed(factor)).check_split(CheckSplit(32, 16)).cause


@pytest.mark.slow
@pytest.mark.parametrize(("before", "num_passes"), [(None, 5), (torch.bfloat16, SEARCH_PASSES)])
def test_float16_that_starts_later_is_scaled(before: torch.dtype | None, num_passes: int) -> None:
    worker = worker_of(task := Half(1e-7, before))
    for _ in range(num_passes):
        worker.compute(ALL)
    task.dtype = torch.float16
    assert torch.equal(worker.compute(ALL).gradient, worker_of(Half(1e-7)).compute(ALL).gradient)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [None, torch.bfloat16])
def test_other_dtypes_are_not_scaled(dtype: torch.dtype | None) -> None:
    assert not Replica(Half(1.0, dtype)).check().model.has_float16


def test_only_an_overflow_lowers_the_scale_and_only_by_half() -> None:
    scale, tried = LossScale(is_enabled=True), list[float]()

    def run(loss: float, limit: float) -> tuple[bool, int, float]:
        """Return whether the pass is finite, the number of attempts, and the relative scale afterwards."""

        def attempt(factor: float) -> tuple[float, float]:
            tried.append(factor)
            return loss, 1.0 if factor <= limit else math.nan

        tried.clear()
        return scale.run(attempt)[1], len(tried), scale.attempts[0] / INITIAL_SCALE

    assert run(math.nan, 0) == (False, 1, 1)
    assert run(1, 0) == (False, 7, 1)
    assert run(1, 1) == (True, 6, 0.5)
    assert [run(1, math.inf) for _ in range(GROWTH_PASSES)][-2:] == [(True, 1, 0.5), (True, 1, 1)]


class Counted(Half):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(128), super().model())


@pytest.mark.slow
def test_a_repeated_pass_counts_its_batch_once() -> None:
    worker = worker_of(Counted(1e3))
    for _ in range(3):
        assert worker.compute(ALL).finite
    assert [int(each) for each in worker.integers.values()] == [3]
