"""Optimizers that keep other copies of the weights, and compute the parameters from them."""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer


class MasterSGD(Optimizer):
    """SGD with momentum on float32 copies of the weights."""

    def __init__(self, parameters: Iterable[Tensor], lr: float = 0.05) -> None:
        super().__init__(parameters, {"lr": lr})

    def step(self, closure: Any = None) -> Any:
        loss = closure and closure()
        with torch.no_grad():
            for group in self.param_groups:
                for each in group["params"]:
                    if not (state := self.state[each]):
                        state.update(exact=each.to(torch.float32, copy=True), velocity=torch.zeros(each.shape))
                    state["exact"].sub_(state["velocity"].lerp_(each.grad.float(), 0.2), alpha=group["lr"])
                    each.copy_(state["exact"])
        return loss


class ScheduleFreeSGD(Optimizer):
    """The method of Defazio et al. (2024). SGD moves `z`, the result is its running mean, and gradients are taken between the two."""

    BETA = 0.9

    def __init__(self, parameters: Iterable[Tensor], lr: float = 0.2) -> None:
        super().__init__(parameters, {"lr": lr, "k": 0, "train_mode": True})

    def step(self, closure: Any = None) -> Any:
        loss = closure and closure()
        with torch.no_grad():
            for group in self.param_groups:
                assert group["train_mode"]
                group["k"] += 1
                for each in group["params"]:
                    z = self.state[each].setdefault("z", each.clone())
                    mean = each.lerp(z, 1 - 1 / self.BETA)
                    z.sub_(each.grad, alpha=group["lr"])
                    each.copy_(z.lerp(mean.lerp(z, 1 / group["k"]), self.BETA))
        return loss

    def eval(self) -> None:
        self._switch(1 - 1 / self.BETA, train_mode=False)

    def train(self) -> None:
        self._switch(1 - self.BETA, train_mode=True)

    @torch.no_grad()
    def _switch(self, weight: float, *, train_mode: bool) -> None:
        for group in self.param_groups:
            if group["train_mode"] != train_mode:
                group["train_mode"] = train_mode
                for each in group["params"]:
                    each.lerp_(self.state[each].get("z", each), weight)
