"""Optimizers that keep other copies of the weights."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer


class Plain(Optimizer):
    """SGD with momentum and weight decay, in code that Grapevine does not know. `constrain` changes each parameter after its update."""

    def __init__(
        self,
        parameters: Iterable[Tensor],
        lr: float = 0.05,
        decay: float = 0.0,
        constrain: Callable[[Tensor], object] = lambda _: None,
    ) -> None:
        super().__init__(parameters, {"lr": lr})
        self.decay, self.constrain = decay, constrain
        self.parameters: list[Tensor] = self.param_groups[0]["params"]

    def step(self, closure: Any = None) -> Any:
        loss = closure and closure()
        with torch.no_grad():
            for number, each in enumerate(self.parameters):
                if each.grad is not None:
                    velocity = self.state[each].setdefault("velocity", torch.zeros_like(each, dtype=torch.float32))
                    velocity.lerp_(each.grad.float() + self.decay * each, 0.5)
                    self.update(number, each, -self.param_groups[0]["lr"] * velocity)
                    self.constrain(each)
        return loss

    def update(self, number: int, parameter: Tensor, change: Tensor) -> None:
        parameter.add_(change)


class Kahan(Plain):
    def update(self, number: int, parameter: Tensor, change: Tensor) -> None:
        remainder = self.state[parameter].setdefault("remainder", torch.zeros_like(change))
        exact = parameter + remainder + change
        remainder.copy_(exact - parameter.copy_(exact))


class Master(Plain):
    """Keeps float32 weights in one of several places. Only those in the state are made in the first step."""

    def __init__(self, parameters: Iterable[Tensor], place: str = "state", lr: float = 0.05) -> None:
        super().__init__(parameters, lr)
        copies = [each.detach().to(torch.float32, copy=True) for each in self.parameters]
        self.place, self.find = place, copies.__getitem__
        if place == "list":
            self.groups = [copies[:1], copies[1:]]
        elif place == "names":
            self.by_name = {f"weight {number}": each for number, each in enumerate(copies)}
        elif place == "inner":
            self.inner, self.again = torch.optim.SGD(copies), copies
        elif place == "parameter":
            for each, copy in zip(self.parameters, copies, strict=True):
                vars(each)["main"] = copy

    def update(self, number: int, parameter: Tensor, change: Tensor) -> None:
        if self.place == "state":  # it replaces the tensor in each step
            state = self.state[parameter]
            parameter.copy_(exact := state.get("exact", parameter.float()) + change)
            state["exact"] = exact
        else:
            parameter.copy_(self.find(number).add_(change))


class Lookahead(Plain):
    def update(self, number: int, parameter: Tensor, change: Tensor) -> None:
        state = self.state[parameter]
        slow, state["count"] = state.setdefault("slow", parameter.detach().clone()), state.get("count", 0) + 1
        parameter.add_(change)
        if state["count"] % 3 == 0:
            parameter.copy_(slow.lerp_(parameter, 0.5))


class WithAverage(Plain):
    def update(self, number: int, parameter: Tensor, change: Tensor) -> None:
        self.state[parameter].setdefault("ema", parameter.detach().clone()).lerp_(parameter.add_(change), 0.1)


class ScheduleFree(Plain):
    """Has the modes and the names of the package `schedulefree`."""

    def __init__(self, parameters: Iterable[Tensor], lr: float = 0.2) -> None:
        super().__init__(parameters, lr)
        self.param_groups[0].update(k=0, train_mode=False)

    def step(self, closure: Any = None) -> Any:
        assert self.param_groups[0]["train_mode"]
        self.param_groups[0]["k"] += 1
        return super().step(closure)

    def update(self, number: int, parameter: Tensor, change: Tensor) -> None:
        z = self.state[parameter].setdefault("z", parameter.detach().clone())
        mean = parameter.lerp(z, 1 - 1 / 0.9)
        parameter.copy_(z.add_(change).lerp(mean.lerp(z, 1 / self.param_groups[0]["k"]), 0.9))

    def eval(self) -> None:
        self._switch(1 - 1 / 0.9, train_mode=False)

    def train(self) -> None:
        self._switch(1 - 0.9, train_mode=True)

    @torch.no_grad()
    def _switch(self, weight: float, *, train_mode: bool) -> None:
        if self.param_groups[0]["train_mode"] != train_mode:
            self.param_groups[0]["train_mode"] = train_mode
            for each in self.parameters:
                each.lerp_(self.state.get(each, {}).get("z", each), weight)
