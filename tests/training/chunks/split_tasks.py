"""Small tasks for the split check. `EQUAL`, `DIFFERENT` and `DOUBTFUL` list them by its correct result."""

from __future__ import annotations

import random
from typing import Any, ClassVar

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import TensorDataset

from grapevine.training.task import Task

WEIGHTS = torch.tensor([1.0, 50.0])


class Plain(Task):
    """Classifies points, of which `num_positive` have class 1."""

    num_positive: ClassVar[int] = 1000

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 8), self.layer(), nn.Linear(8, 2))

    def layer(self) -> nn.Module:
        return nn.Tanh()

    def train_data(self) -> Any:
        labels = (torch.arange(4000) < self.num_positive).long()
        return TensorDataset(torch.randn(4000, 4, generator=torch.Generator().manual_seed(0)) + labels[:, None], labels)

    def test_data(self) -> Any:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets)


class Attention(Plain):
    def layer(self) -> nn.Module:
        encoder = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.3, batch_first=True)
        return nn.Sequential(nn.Unflatten(1, (2, 4)), encoder, nn.Flatten())


class SampleWeights(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets, WEIGHTS, reduction="none").mean()


class ClassWeights(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets, WEIGHTS)


class RareClass(ClassWeights):
    num_positive = 1


class ClassFrequency(Plain):
    """Its bias learns how much each class counts in the training. It fails the split check."""

    def model(self) -> nn.Module:
        model = nn.Linear(4, 2)
        model.weight.requires_grad_(False).zero_()
        return model

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets, torch.ones(2))


class OwnWeights(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets, WEIGHTS, reduction="sum") / WEIGHTS[targets].sum()


class RareOwnWeights(OwnWeights):
    num_positive = 1


class RareBranch(Plain):
    num_positive = 1

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets) - (outputs[targets == 1, 1].mean() if targets.any() else 0)


class Normalized(Plain):
    def layer(self) -> nn.Module:
        return nn.BatchNorm1d(8)


class Contrastive(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs @ outputs.T, torch.arange(len(outputs)))


def _padded(samples: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    inputs, labels = zip(*samples, strict=True)
    return pad_sequence([*inputs], batch_first=True), pad_sequence([*labels], batch_first=True, padding_value=-100)


class TokenMean(Plain):
    loader: ClassVar = {"collate_fn": _padded}

    def train_data(self) -> Any:
        return [(torch.ones(n, 4), torch.full((n,), n % 2)) for n in (2, 17) * 50]

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs.flatten(0, 1), targets.flatten())


class RarePadding(TokenMean):
    def train_data(self) -> Any:
        return [(torch.ones(n, 4), torch.full((n,), n % 2)) for n in [2] + [17] * 999]


class RandomBranch(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets) + (random.random() < 0.001) * outputs.var()


class HardSamples(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets, reduction="none").topk(min(len(targets), 16)).values.mean()


class ZeroHead(Plain):
    def model(self) -> nn.Module:
        model = nn.Linear(4, 2, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets) + outputs.mean(0).square().sum()


class NumpyNoise(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs + torch.tensor(np.random.randn(*outputs.shape)), targets)


class Annealed(Plain):
    """Its loss depends on the number of passes."""

    def __init__(self) -> None:
        self.steps = 0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        self.steps += 1
        return F.cross_entropy(outputs, targets) + (self.steps > 1000) * outputs.var()


class FixedBatchSize(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs.view(16, 2), targets)


EQUAL = Plain, Attention, SampleWeights
DIFFERENT = ClassWeights, RareClass, OwnWeights, Normalized, Contrastive, TokenMean
DOUBTFUL = (
    RareOwnWeights,
    RareBranch,
    RarePadding,
    RandomBranch,
    HardSamples,
    NumpyNoise,
    Annealed,
    FixedBatchSize,
    ZeroHead,
)
