"""Small tasks for tests. Most are least-squares problems, because tests can compute their gradients with a formula."""

import math
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from grapevine.tasks.placement import HEAVY_FROM
from grapevine.training.task import Task

NUM_SAMPLES, NUM_INPUTS = 96, 6


class Linear(Task):
    """A least-squares problem with the loss mean (w'x + b - y)^2. Tests can compute its gradient with a formula."""

    name = "linear"

    def model(self) -> nn.Module:
        return nn.Linear(NUM_INPUTS, 1)

    def train_data(self) -> Dataset[Any]:
        generator = torch.Generator().manual_seed(11)
        x = torch.randn(NUM_SAMPLES, NUM_INPUTS, generator=generator)
        return TensorDataset(x, x @ torch.arange(1.0, NUM_INPUTS + 1) + torch.randn(NUM_SAMPLES, generator=generator))

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return torch.mean((outputs[:, 0] - targets) ** 2)

    def accuracy(self, outputs: Tensor, targets: Tensor) -> float | None:
        return None


class Pretrained(Linear):
    """A task whose model starts at the solution, so that its gradients are small beside its weights.

    A peer drops large first updates until other peers have reported theirs. With this task, a late report costs no samples."""

    def model(self) -> nn.Module:
        model = nn.Linear(NUM_INPUTS, 1)
        model.load_state_dict({"weight": torch.arange(1.0, NUM_INPUTS + 1).unsqueeze(0), "bias": torch.zeros(1)})
        return model


class Normalized(Linear):
    """A task whose model has batch normalisation. So the model has float buffers, and an integer buffer that counts the batches.

    The running mean depends on this count."""

    momentum: ClassVar[float | None] = None

    def model(self) -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(NUM_INPUTS, momentum=self.momentum), nn.Linear(NUM_INPUTS, 1))


class Averaged(Normalized):
    """A task with batch normalisation that does not depend on the integer buffer. In a simulation, all peers share this buffer."""

    momentum = 0.1


class _MeanLinear(nn.Linear):
    """A linear layer that returns the mean of its outputs. It first averages the weights, because computing each output would take
    seconds."""

    def forward(self, inputs: Tensor) -> Tensor:
        return nn.functional.linear(inputs, self.weight.mean(0, keepdim=True), self.bias.mean(0, keepdim=True))


class Wide(Linear):
    """A model so large that a third of it does not fit into one frame, even with one byte for each parameter. So the tests also send a
    shard in several frames."""

    outputs: ClassVar[int] = 900_000

    def model(self) -> nn.Module:
        model = _MeanLinear(NUM_INPUTS, self.outputs, device="meta").to_empty(device="cpu")
        for parameter in model.parameters():  # random numbers would take too long
            parameter.data.copy_(torch.arange(1000).div(1000).repeat(parameter.numel() // 1000).view_as(parameter))
        return model


class Wide16(Wide):
    """A model so large that a third of it does not fit into one frame, with two bytes for each parameter. So the tests also send a shard in
    several frames."""

    outputs = Wide.outputs // 2


class Large(Linear):
    """A model so large that several cores compute its gradients. The gradients still take little time."""

    def model(self) -> nn.Module:
        hidden = math.isqrt(HEAVY_FROM) + 1
        return nn.Sequential(nn.Linear(NUM_INPUTS, hidden), nn.Linear(hidden, hidden), nn.Linear(hidden, 1))


class Poisoned(Linear):
    """A task in which one sample in twelve gives a NaN gradient."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        poison = torch.where(targets > 12.0, torch.nan, 1.0)
        return torch.mean(poison * (outputs[:, 0] - targets) ** 2)


class Hopeless(Linear):
    """A task in which every gradient is NaN. Only chunks of two samples have valid gradients, because a check at the start uses two
    samples."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.sum() * (torch.nan if torch.is_grad_enabled() and len(targets) != 2 else 1.0)


class OwnMetric(Linear):
    """A task that defines its own metric."""

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        assert not model.training
        return {"BLEU": 2.5}


class Graded(Linear):
    """A task with an accuracy: an output is right if its error is less than 2."""

    def accuracy(self, outputs: Tensor, targets: Tensor) -> float | None:
        return (torch.abs(outputs[:, 0] - targets) < 2).float().mean().item()


class NotEvaluable(Linear):
    """A task that can be trained, but whose evaluation fails."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if not torch.is_grad_enabled():
            raise ArithmeticError("no evaluation")
        return super().loss(outputs, targets)


class Wider(Linear):
    """A task with another model than that of `Linear`. So peers with these two tasks must refuse each other."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(NUM_INPUTS, 3), nn.Linear(3, 1))


class Broken(Linear):
    """A task that fails in the middle of the training."""

    calls = 0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        self.calls += 1
        if self.calls > 40:
            raise ArithmeticError("the flux capacitor is empty")
        return super().loss(outputs, targets)
