"""Tests which changes of a parameter the check of a task counts as writes."""

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.model.replica import Replica
from grapevine.training.task import Task


class Flattening(nn.GRU):
    """It moves its weights into one new block in each forward pass, as cuDNN does."""

    moves, clamps = True, False

    @torch.no_grad()
    def flatten_parameters(self) -> None:
        params = [*self.parameters()]
        parts = torch.split(torch.cat([param.flatten() for param in params]), [param.numel() for param in params])
        for param, part in zip(params, parts, strict=True):
            param.set_(part.view_as(param))  # type: ignore[call-overload]

    def forward(self, x: Tensor) -> Tensor:  # type: ignore[override]
        if self.moves:
            self.flatten_parameters()
        if self.clamps:
            bias = self.get_parameter("bias_hh_l0")
            bias.data = bias.data.clamp(-9, 9)
        return super().forward(x)[0]


class Recurrent(Task):
    def __init__(self, *, moves: bool, clamps: bool) -> None:
        self._habits = moves, clamps

    def model(self) -> nn.Module:
        module = Flattening(2, 2, batch_first=True)
        module.moves, module.clamps = self._habits
        return module

    def train_data(self) -> TensorDataset:
        return TensorDataset(torch.linspace(-1, 1, 24).view(4, 3, 2))

    def test_data(self) -> TensorDataset:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.mse_loss(outputs, targets)


@pytest.mark.slow
@pytest.mark.parametrize("clamps", [False, True])
def test_an_rnn_that_flattens_its_weights_does_not_write_to_them(clamps: bool) -> None:
    gradients = []
    for moves in (True, False):
        replica = Replica(task := Recurrent(moves=moves, clamps=clamps)).check()
        assert (replica.written, replica.findings.initialized) == (("bias_hh_l0",) * clamps, ())
        assert "flatten_parameters" not in vars(replica.module)
        worker = LocalGradientWorker(task, replica.model, replica.train_data)
        for value in (0.1, 0.2):
            worker.load(torch.full((worker.dim,), value))
            gradients.append(worker.compute(np.arange(4)).gradient.clone())
    assert all(map(torch.equal, gradients[:2], gradients[2:], strict=True))
