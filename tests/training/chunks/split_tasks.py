"""Small tasks for the split check. `EQUAL`, `DIFFERENT` and `DOUBTFUL` list them by its correct result."""

import random
from collections.abc import Iterator
from typing import Any, ClassVar, cast

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, IterableDataset, TensorDataset

from grapevine.training.task import Batch, Task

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
        return F.cross_entropy(outputs, targets) + 0 * outputs.sum() / (1 + targets.sum())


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


class Language(Plain):
    """Predicts tokens in sequences of 2 to 9, which the collate function pads to the longest one. A third of them has no target."""

    loader: ClassVar = {"collate_fn": _padded}

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(12, 8), self.layer(), nn.Linear(8, 12))

    def train_data(self) -> Any:
        tokens = torch.randint(1, 12, (400, 9), generator=torch.Generator().manual_seed(0))
        rows = [row[: 2 + i % 8] for i, row in enumerate(tokens)]
        return [(row, torch.full_like(row, -100) if i % 3 == 2 else row.flip(0)) for i, row in enumerate(rows)]

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs.flatten(0, 1), targets.flatten())


class Smoothed(Language):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs.transpose(1, 2), targets, label_smoothing=0.1)


class Masked(Language):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        mask = (targets != -100).float()
        losses = F.cross_entropy(outputs.transpose(1, 2), targets.clamp(min=0), reduction="none")
        return (losses * mask).sum() / self.divisor(mask)

    def divisor(self, mask: Tensor) -> Tensor | float:
        return mask.sum()


class Clamped(Masked):
    def divisor(self, mask: Tensor) -> Tensor | float:
        return mask.sum().clamp(min=1)


class CountOnHost(Masked):
    def divisor(self, mask: Tensor) -> Tensor | float:
        return mask.sum().item()


class Selected(Language):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs[targets >= 0][:, 0] - targets[targets >= 0]).square().mean()


class Penalized(Language):
    """The first term of its loss has no count."""

    def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Any]:
        loss, outputs = super().loss_and_outputs(model, batch)
        return next(model.parameters()).square().mean() + loss, outputs


class ZeroLanguageHead(Language):
    def model(self) -> nn.Module:
        model = super().model()
        for param in [*model.parameters()][1:]:
            nn.init.zeros_(param)
        return model


class Streamed(Language):
    def train_data(self) -> Any:
        return _Stream(super().train_data())


class _Stream(IterableDataset[Any]):
    def __init__(self, samples: list[Any]) -> None:
        self._samples = samples

    def __iter__(self) -> Iterator[Any]:
        return iter(self._samples)


class _CausalLM(nn.Module):
    """Has the habits of Hugging Face's models: it shifts its labels, returns its loss, skips a mask of ones, and fills a cache."""

    def __init__(self, *, branches: bool) -> None:
        super().__init__()
        self.tokens, self.head, self.branches = nn.Embedding(12, 8), nn.Linear(8, 12), branches
        self.places = torch.zeros(0, 1)

    def forward(self, input_ids: Tensor, attention_mask: Tensor, labels: Tensor) -> dict[str, Tensor]:
        hidden, length = self.tokens(input_ids), input_ids.shape[1]
        if self.branches:
            if len(self.places) != length:
                self.places = torch.arange(length)[:, None] / 10
            hidden = hidden + self.places
            if not attention_mask.all():
                hidden = hidden * attention_mask[..., None]
        logits = self.head(hidden.cumsum(1))
        return {"loss": F.cross_entropy(logits.flatten(0, 1), F.pad(labels, (0, 1), value=-100)[:, 1:].flatten())}


def _as_keywords(samples: list[tuple[Tensor, Tensor]]) -> dict[str, Tensor]:
    tokens, labels = _padded(samples)
    return {"input_ids": tokens, "attention_mask": (tokens != 0).long(), "labels": labels}


class OwnLoss(Language):
    loader: ClassVar = {"collate_fn": _as_keywords}

    def model(self) -> nn.Module:
        return _CausalLM(branches=True)

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        loss: Tensor = outputs["loss"].mean()
        return loss


class CompiledLoss(OwnLoss):
    def model(self) -> nn.Module:
        return cast(nn.Module, torch.compile(_CausalLM(branches=False), backend="aot_eager", dynamic=True))


class CompiledMask(Masked):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        def masked(outputs: Tensor, targets: Tensor) -> Tensor:
            losses = F.cross_entropy(outputs.transpose(1, 2), targets, reduction="none")
            return losses.sum() / (targets >= 0).sum()

        return torch.compile(masked, backend="eager", dynamic=True)(outputs, targets)


class SortedByExpert(Plain):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        order = outputs.argmax(1).sort().indices
        return F.cross_entropy(outputs[order], targets[order])


class CompiledClassWeights(RareClass):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return torch.compile(F.cross_entropy, backend="aot_eager")(outputs, targets, WEIGHTS)


class Bfloat16(Language):
    dtype = torch.bfloat16

    def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Any]:
        with torch.autocast("cpu", self.dtype):
            return super().loss_and_outputs(model, batch)


class Float16(Bfloat16):
    dtype = torch.float16


class Dropout(Language):
    def layer(self) -> nn.Module:
        return nn.Dropout(0.2)


class RandomMask(Language):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return super().loss(outputs, targets.masked_fill(torch.rand(targets.shape) >= 0.15, -100))


class MeanOfSequences(Language):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        losses = F.cross_entropy(outputs.transpose(1, 2), targets, reduction="none")
        return (losses.sum(1) / (targets >= 0).sum(1).clamp(min=1)).mean()


class MeanOfFeatures(Plain):
    """Its last mean is not over the samples."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return ((outputs - targets[:, None]).square().mean(0) * WEIGHTS).mean()


class MeanWithPadding(Language):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs.transpose(1, 2), targets, reduction="none").mean()


class _PadsEachCall(Dataset[Any]):
    def __init__(self, samples: list[tuple[Tensor, Tensor]], *, is_random: bool) -> None:
        self.samples, self.is_random = samples, is_random

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self.samples[index]

    def __getitems__(self, indices: list[int]) -> list[tuple[Tensor, Tensor]]:
        tokens, labels = _padded([self.samples[i] for i in indices])
        return [*zip(tokens * (torch.rand(tokens.shape) < 0.8) if self.is_random else tokens, labels, strict=True)]


class PaddedByDataset(Language):
    loader: ClassVar = {}

    def train_data(self) -> Any:
        return _PadsEachCall(super().train_data(), is_random=False)


class PaddedAndAugmentedByDataset(Language):
    loader: ClassVar = {}

    def train_data(self) -> Any:
        return _PadsEachCall(super().train_data(), is_random=True)


class MeanWithPaddingOfDataset(PaddedByDataset, MeanWithPadding):
    pass


class TwoCounts(Language):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return super().loss(outputs, targets) + outputs[:, 0].square().mean()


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


#: Those whose chunks give the gradient of a plain backward pass, although their samples do not count equally.
COUNTED = (
    *(ClassWeights, OwnWeights, TokenMean, Language, Smoothed, Masked, Clamped, CountOnHost, Selected, Penalized),
    *(ZeroLanguageHead, OwnLoss, CompiledLoss, CompiledMask, Bfloat16, Float16),
)
EQUAL = (
    *(*COUNTED, Plain, Attention, SampleWeights, RareClass, RareOwnWeights, RarePadding),
    *(Streamed, Dropout, RandomMask, MeanOfSequences, MeanOfFeatures, SortedByExpert),
    *(PaddedByDataset, PaddedAndAugmentedByDataset),
)
DIFFERENT = Normalized, Contrastive, ZeroHead, MeanWithPadding, MeanWithPaddingOfDataset, TwoCounts
DOUBTFUL = (
    ClassFrequency,
    CompiledClassWeights,
    RareBranch,
    RandomBranch,
    HardSamples,
    NumpyNoise,
    Annealed,
    FixedBatchSize,
)
