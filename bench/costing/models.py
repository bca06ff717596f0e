"""The models, the optimizers and the loss of the workloads."""

import math
from collections.abc import Callable, Iterable
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from costing.workload import Workload, mark

FEATURES, CLASSES, RATE = 64, 10, 1e-4


class Residual(nn.Module):
    """Applies residual blocks to the first features of each sample. It ignores the others, so that large samples cost no compute."""

    def __init__(self, first: nn.Module, blocks: Iterable[nn.Module], width: int) -> None:
        super().__init__()
        self.first, self.blocks, self.head = first, nn.ModuleList(blocks), nn.Linear(width, CLASSES)

    def forward(self, inputs: Tensor) -> Any:
        hidden = self.first(inputs.flatten(1)[:, :FEATURES].float())
        for block in self.blocks:
            hidden = hidden + block(hidden).tanh() / len(self.blocks)
        return self.head(hidden)


class Lookup(nn.EmbeddingBag):
    """Looks up each feature in a table, as a recommender does. A batch touches few of its rows."""

    def forward(self, features: Tensor) -> Any:  # type: ignore[override]
        return super().forward((1e6 * features).long() % self.num_embeddings)


def _layers(parameters: int) -> nn.Module:
    depth = max(1, round(parameters ** (1 / 3) / 12))
    width = round(math.sqrt(parameters / depth))
    return Residual(nn.Linear(FEATURES, width), (nn.Linear(width, width) for _ in range(depth)), width)


def _small_tensors(parameters: int) -> nn.Module:
    blocks = (nn.Sequential(nn.Linear(30, 30), nn.BatchNorm1d(30)) for _ in range(max(1, parameters // 990)))
    return Residual(nn.Linear(FEATURES, 30), blocks, 30)


def _table(parameters: int) -> nn.Module:
    return Residual(Lookup(parameters // 48, 48), [nn.Linear(48, 48)], 48)


class MasterWeights(Optimizer):
    """SGD with momentum that updates a copy of each weight, and overwrites the weight with it."""

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        super().__init__(parameters, {"lr": RATE})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            for weight in group["params"]:
                if not (state := self.state[weight]):
                    state.update(master=weight.clone(), momentum=torch.zeros_like(weight))
                state["momentum"].mul_(0.9).add_(weight.grad)
                weight.copy_(state["master"].sub_(state["momentum"], alpha=group["lr"]))


def _muon_and_adamw(parameters: list[nn.Parameter]) -> list[Optimizer]:
    """Give Muon only the two smallest matrices. On a CPU, its step would otherwise hide all other costs."""
    by_size = sorted(parameters, key=lambda each: (each.ndim != 2, each.numel()))
    return [torch.optim.Muon(by_size[:2], RATE), torch.optim.AdamW(by_size[2:], RATE, fused=True)]


MODELS: Final = {"layers": _layers, "small tensors": _small_tensors, "table": _table}
OPTIMIZERS: Final[dict[str, Callable[[list[nn.Parameter]], list[Optimizer]]]] = {
    "adamw": lambda parameters: [torch.optim.AdamW(parameters, RATE, fused=True)],
    "muon and adamw": _muon_and_adamw,
    "master weights": lambda parameters: [MasterWeights(parameters)],
}


def make_model(workload: Workload) -> nn.Module:
    torch.manual_seed(0)
    model = MODELS[workload.model](workload.parameters)
    mark("model")
    return model


def make_optimizers(workload: Workload, parameters: Iterable[nn.Parameter]) -> list[Optimizer]:
    return OPTIMIZERS[workload.optimizer](list(parameters))


def marked_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    mark("pass" if torch.is_grad_enabled() else "evaluation", len(targets))
    return nn.functional.cross_entropy(outputs, targets)
