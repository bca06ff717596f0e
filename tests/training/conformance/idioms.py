"""Tasks whose code keeps state, or writes to its own model or optimizer. Their `saved_state` includes that state."""

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler, swa_utils

import grapevine
from grapevine.training.task import Batch
from tests.training.conformance.tasks import Classifier

type Params = Mapping[str, nn.Parameter]
#: OneCycleLR raises an error after this many steps.
STEPS = 6


def network(*layers: type[nn.Module]) -> nn.Sequential:
    """Return a model whose weights do not depend on where it is built."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(1)
        return nn.Sequential(nn.Linear(6, 8), *(layer() for layer in layers), nn.Tanh(), nn.Linear(8, 3))


class Layers(Classifier):
    layers: tuple[type[nn.Module], ...] = ()

    def model(self) -> nn.Module:
        return network(*self.layers)


# the task keeps its model


class SelfNet(Layers):
    def __init__(self) -> None:
        self.net: Any = network(*self.layers)

    def model(self) -> Any:
        return self.net

    def loss(self, outputs: Any, targets: Any) -> Any:
        return super().loss(outputs, targets) + 0.1 * self.net[0].weight.square().sum()


class OwnParameters(SelfNet):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        return torch.optim.SGD(self.net.parameters(), lr, momentum=0.9)


class ClipsSelfNet(SelfNet):
    def before_optimizer_step(self, params: Params) -> None:
        nn.utils.clip_grad_norm_(self.net.parameters(), 0.25)


# teachers


class Distilled(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.student = nn.Linear(8, 8)
        self.teacher = nn.Linear(8, 8).requires_grad_(False)

    def update(self) -> None:
        self.teacher.weight.data.lerp_(self.student.weight.data, 0.1)
        self.teacher.bias.data = 0.9 * self.teacher.bias.data + 0.1 * self.student.bias.data

    def forward(self, x: Tensor) -> Any:
        return self.student(x) + self.teacher(x)


class SelfDistilled(Distilled):
    def forward(self, x: Tensor) -> Any:
        self.update()  # also in an evaluation
        return super().forward(x)


class TeacherInForward(Layers):
    layers = (SelfDistilled,)


class TeacherInHook(SelfNet):
    layers = (Distilled,)

    def before_optimizer_step(self, params: Params) -> None:
        self.net[1].update()


class TeacherInPostHook(OwnParameters):
    layers = (Distilled,)

    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        optimizer = super().optimizer(params, name, lr)
        optimizer.register_step_post_hook(lambda *_: self.net[1].update())
        return optimizer


# averages outside the model


class Ema:
    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self.values = {f"ema.{name}": each.detach().clone() for name, each in tensors.items()}

    def update(self, tensors: Mapping[str, Tensor]) -> None:
        for name, each in tensors.items():
            self.values[f"ema.{name}"].lerp_(each.detach(), 0.25)

    def state_dict(self) -> dict[str, Tensor]:
        return self.values

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        self.values = state


class _Averaged(Layers):
    def register(self, tensors: Mapping[str, Tensor]) -> None:
        self.ema = Ema(tensors)
        grapevine.register_state("ema", self.ema)

    def before_optimizer_step(self, params: Params) -> None:
        self.ema.update(params)

    def saved_state(self, model: nn.Module) -> Mapping[str, Tensor]:
        return {**super().saved_state(model), **self.ema.values}


class RegisteredEma(_Averaged):
    def model(self) -> nn.Module:
        model = super().model()
        self.register(dict(model.named_parameters()))
        return model


class EmaFromOptimizer(_Averaged):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        self.register(params)
        return torch.optim.SGD(params.values(), lr)


class LazyEma(_Averaged):
    def before_optimizer_step(self, params: Params) -> None:
        if not hasattr(self, "ema"):
            self.register(params)
        super().before_optimizer_step(params)


class StoredStateDict(RegisteredEma):
    def model(self) -> nn.Module:
        model = super().model()
        self.live = model.state_dict()
        return model

    def before_optimizer_step(self, params: Params) -> None:
        self.ema.update(self.live)


class UnregisteredAverage(SelfNet):
    def __init__(self) -> None:
        super().__init__()
        self.average = swa_utils.AveragedModel(self.net)

    def before_optimizer_step(self, params: Params) -> None:
        self.average.update_parameters(self.net)

    def saved_state(self, model: nn.Module) -> Mapping[str, Tensor]:
        return self.average.state_dict()


# layers that write to themselves


class Centered(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("center", torch.zeros(8))
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, x: Tensor) -> Tensor:
        self.calls: Tensor = self.calls + 1
        self.center: Tensor = self.center + (x.detach().mean(0) - self.center) / self.calls
        return x - self.center


class LateCentered(nn.Module):
    center: Tensor | None

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("center", None)

    def forward(self, x: Tensor) -> Tensor:
        mean = x.detach().mean(0)
        self.center = mean if self.center is None else self.center.lerp(mean, 0.25)
        return x - self.center


class Annealed(nn.Module):
    gain = 1.0

    def get_extra_state(self) -> Tensor:
        return torch.tensor(self.gain)

    def set_extra_state(self, state: Tensor) -> None:
        self.gain = float(state)

    def forward(self, x: Tensor) -> Tensor:
        self.gain += 0.125
        return self.gain * x


class _Square(nn.Linear):
    def __init__(self) -> None:
        super().__init__(8, 8)


class Causal(_Square):
    def forward(self, input: Tensor) -> Tensor:
        self.weight.data *= torch.ones(8, 8).tril()
        return super().forward(input)


class Clamped(_Square):
    def forward(self, input: Tensor) -> Tensor:
        self.weight.data = self.weight.data.clamp(-0.2, 0.2)
        return super().forward(input)


class Tracking(_Square):
    def forward(self, input: Tensor) -> Tensor:
        self.bias.data.lerp_(input.detach().mean(0), 0.25)
        return super().forward(input)


class ActNorm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.shift, self.scale = nn.Parameter(torch.zeros(8)), nn.Parameter(torch.ones(8))
        self.is_initialized: Any = False

    def initialize(self, x: Tensor) -> None:
        self.shift.data.copy_(-x.mean(0))
        self.scale.data = 1 / x.std(0)
        self.is_initialized |= True

    def forward(self, x: Tensor) -> Tensor:
        if not self.is_initialized:
            self.initialize(x.detach())
        return (x + self.shift) * self.scale


class BufferedActNorm(ActNorm):
    def __init__(self) -> None:
        super().__init__()
        del self.is_initialized
        self.register_buffer("is_initialized", torch.tensor(False))


class AssignedBuffers(Layers):
    layers = (Centered,)


class NoneBuffer(Layers):
    layers = (LateCentered,)


class ExtraState(Layers):
    layers = (Annealed,)


class ConstrainedWeights(Layers):
    layers = (Causal, Clamped)


class WritesFromSamples(Layers):
    layers = (Tracking,)


class FirstBatch(Layers):
    layers = (ActNorm, nn.Tanh, BufferedActNorm)
    #: The plain loop then begins with an extra forward pass.
    initializes_itself = True


class HeldBfloat16(Layers):
    def model(self) -> nn.Module:
        self.net = network().bfloat16()
        return self.net

    def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Any]:
        with torch.autocast("cpu", dtype=torch.bfloat16):
            return super().loss_and_outputs(self.net, batch)

    def before_optimizer_step(self, params: Params) -> None:
        nn.utils.clip_grad_norm_(params.values(), 0.25)


# optimizers


class Assigning(torch.optim.Optimizer):
    def __init__(self, params: Iterable[Tensor], lr: float | None = 0.25) -> None:
        super().__init__(params, {"lr": lr})

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            for param in group["params"]:
                param.data = param.data - (group["lr"] or 0.05) * param.grad


class AssignsInOptimizer(Layers):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        return Assigning(params.values(), lr)


class AssignsInHook(Layers):
    def before_optimizer_step(self, params: Params) -> None:
        for param in params.values():
            param.data = 0.9 * param.data


class AssignsToSelfNet(AssignsInHook, AssignsInOptimizer, SelfNet):
    pass


class WithoutRate(Layers):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        return Assigning(params.values(), None)


class OneCycle(Layers):
    def schedule(self, optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
        return lr_scheduler.OneCycleLR(optimizer, 0.2, total_steps=STEPS, pct_start=0.5)

    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        optimizer = torch.optim.SGD(params.values(), lr, momentum=0.9)
        return optimizer, self.schedule(optimizer)


class Sequential(OneCycle):
    def schedule(self, optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
        phases = [lr_scheduler.LambdaLR(optimizer, lambda step: step / 3), lr_scheduler.ExponentialLR(optimizer, 0.7)]
        return lr_scheduler.SequentialLR(optimizer, phases, [3])


class OneCycleInPostHook(OneCycle):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        optimizer, scheduler = super().optimizer(params, name, lr)
        optimizer.register_step_post_hook(lambda *_: scheduler.step())
        return optimizer


class SequentialInHook(Sequential):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        optimizer, self.scheduler = super().optimizer(params, name, lr)
        optimizer.step()  # without gradients; otherwise torch warns about the order of the two steps
        return optimizer

    def before_optimizer_step(self, params: Params) -> None:
        self.scheduler.step()


class _Scaled(Layers):
    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 0.75 ** (1 + samples // 16)


class ScaledSequential(_Scaled, Sequential):
    pass


class ScaledInHook(_Scaled, SequentialInHook):
    pass


class ScaledInPostHook(_Scaled, OneCycleInPostHook, Sequential):
    pass


class ScaledWithoutRate(_Scaled, WithoutRate):
    pass


class Counting(Layers):
    """Counts in plain attributes, which no checkpoint contains."""

    def __init__(self) -> None:
        self.passes, self.steps, self.sizes = 0, 0, list[int]()

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        self.passes += 1
        self.sizes.append(len(targets))
        return super().loss(outputs, targets) * (self.passes + self.steps) / 8

    def before_optimizer_step(self, params: Params) -> None:
        self.steps += 1

    def saved_state(self, model: nn.Module) -> Mapping[str, Tensor]:
        return {**model.state_dict(), "counts": torch.tensor([self.passes, self.steps, *self.sizes])}


class Everything(RegisteredEma, SelfNet, Sequential):
    layers = (Distilled, BufferedActNorm, SelfDistilled, Centered, Annealed, Causal, LateCentered, Clamped)
    initializes_itself = True

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 0.5  # constant, because only some algorithms count the current batch in `samples`

    def before_optimizer_step(self, params: Params) -> None:
        nn.utils.clip_grad_norm_(self.net.parameters(), 1.0)
        self.net[0].bias.data = 0.9 * self.net[0].bias.data
        self.net[1].update()
        super().before_optimizer_step(params)
