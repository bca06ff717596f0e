"""Tests the training state that a late machine copies: weights, optimizers and schedules."""

import copy
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import LBFGS, SGD, Adam, AdamW, Optimizer
from torch.optim import lr_scheduler as schedulers
from torch.optim.swa_utils import AveragedModel

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.scripts.loader.hooks.shared_loop import MAX_LATE
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.core.optimizers import StateError
from tests.scripts.loader.two_processes import BATCH, LocalAdder


class Training:
    """A training in a cluster of one machine, whose state another one can copy."""

    def __init__(self, make_optimizer: Callable[..., Optimizer], width: int = 8) -> None:
        self.gradients = Gradients(LocalAdder(), lambda: 1.0)
        with self.gradients.active():
            self.model = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Tanh(), nn.Linear(width, 1))
            self.optimizer = make_optimizer(self.model.parameters())
            self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)

    def step(self, seed: int) -> None:
        x = torch.randn(BATCH, 4, generator=torch.Generator().manual_seed(seed))

        def closure() -> Tensor:
            self.optimizer.zero_grad()
            loss: Tensor = self.model(x).square().mean()
            torch.autograd.backward(loss if isinstance(self.optimizer, LBFGS) else self.scaler.scale(loss))
            return loss

        with self.gradients.active():
            if isinstance(self.optimizer, LBFGS):
                self.optimizer.step(closure)  # type: ignore[no-untyped-call]
            else:
                closure()
                self.scaler.step(self.optimizer)
                self.scaler.update()


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [0, 1], ids=["fresh", "used"])
@pytest.mark.parametrize(
    "optimizer",
    [
        partial(SGD, lr=0.1, momentum=0.9),
        partial(Adam, lr=0.01),
        partial(AdamW, lr=0.01, fused=True),
        partial(AdamW, lr=torch.tensor(0.01)),
        partial(LBFGS, lr=0.1, max_iter=2),
    ],
    ids=["momentum", "adam", "fused", "tensor", "lbfgs"],
)
def test_a_machine_that_joins_late_continues_in_the_same_way(
    optimizer: Callable[..., Optimizer], num_steps: int
) -> None:
    member, joining = Training(optimizer), Training(optimizer)
    for seed in range(5):
        member.step(seed)
    for seed in range(num_steps):
        joining.step(seed)
    member.optimizer.param_groups[0]["lr"] *= 0.5
    parameters = [*joining.model.parameters()]
    joining.gradients.restore(copy.deepcopy(member.gradients.state()))
    for seed in range(5, 8):
        member.step(seed)
        joining.step(seed)
    assert all(new is old for new, old in zip(joining.model.parameters(), parameters, strict=True))
    for name, value in member.model.state_dict().items():
        torch.testing.assert_close(joining.model.state_dict()[name], value, rtol=0, atol=0)
    assert joining.scaler.get_scale() == member.scaler.get_scale()


@pytest.mark.parametrize("other_size", [1, 300])
@pytest.mark.slow
def test_a_machine_that_joins_late_copies_the_mean_of_earlier_weights(other_size: int) -> None:
    other = torch.nn.Linear(other_size, other_size)  # a large one stays out of the state
    (inventory := Inventory()).begin()

    def train(num_steps: int) -> tuple[Training, AveragedModel]:
        training = Training(partial(SGD, lr=0.1))
        mean = AveragedModel(training.model, use_buffers=True)
        for seed in range(num_steps):
            training.step(seed)
            mean.update_parameters(training.model)
        return training, mean

    member, mean = train(5)
    expected = copy.deepcopy(mean.state_dict())
    state = copy.deepcopy(inventory.read(member.gradients.trained, is_final=True))
    shapes = [getattr(each, "shape", None) for model in state["models"] for each in model["weights"].values()]
    assert other_size == 1 or other.weight.shape not in shapes
    del member, mean
    joining, mean = train(2)
    inventory.restore_models(state, joining.gradients.trained)
    for name, value in mean.state_dict().items():
        torch.testing.assert_close(value, expected[name], rtol=0, atol=0)


SCHEDULERS: dict[str, Callable[[Optimizer], schedulers.LRScheduler]] = {
    "function": lambda optimizer: schedulers.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    "one cycle": lambda optimizer: schedulers.OneCycleLR(optimizer, 0.1, 30),
    "phases": lambda optimizer: schedulers.SequentialLR(
        optimizer, [schedulers.LinearLR(optimizer, 0.1, 1, 4), schedulers.LinearLR(optimizer, 1, 0.1, 20)], [4]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_machine_that_has_missed_steps_continues_the_schedule_of_the_others(name: str) -> None:
    member, joining = Training(SGD), Training(SGD)
    first, second = SCHEDULERS[name](member.optimizer), SCHEDULERS[name](joining.optimizer)

    def train(training: Training, scheduler: schedulers.LRScheduler, num_steps: int) -> list[float]:
        rates = []
        for seed in range(num_steps):
            training.step(seed)
            scheduler.step()
            rates.append(training.optimizer.param_groups[0]["lr"])
        return rates

    train(member, first, 7)
    train(joining, second, 2)
    joining.gradients.restore(copy.deepcopy(member.gradients.state()))
    assert train(joining, second, 23) == train(member, first, 23)
    joining.gradients.restore(copy.deepcopy(member.gradients.state()))
    train(joining, second, MAX_LATE + 1)  # a loop that gets the final state still completes its step


def test_a_state_that_does_not_fit_changes_nothing() -> None:
    member, joining = Training(SGD), Training(SGD, width=9)
    before = copy.deepcopy(joining.model.state_dict())
    with pytest.raises(StateError, match=r"parameter 0 has the shape \[9, 4\] here, and \[8, 4\] on the other peer"):
        joining.gradients.restore(member.gradients.state())
    for name, value in before.items():
        assert torch.equal(joining.model.state_dict()[name], value)


class Projection:
    """A part of an optimizer's state, like that of GaLore."""

    def __init__(self) -> None:
        self.matrix: Tensor | None = None
        self.dtype, self.shape = torch.float32, torch.Size([0])


class Projected(SGD):
    """Makes smaller and smaller steps. Their size is in an object."""

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            for parameter in group["params"]:
                projection = self.state[parameter].setdefault("projection", Projection())
                projection.matrix = torch.ones(2) if projection.matrix is None else projection.matrix * 0.5
                projection.shape = parameter.shape
                with torch.no_grad():
                    parameter.sub_(parameter.grad, alpha=0.1 * projection.matrix[0].item())


class Unknown(SGD):
    """Has a state that can't be sent."""

    def step(self, closure: Any = None) -> Any:
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["lock"] = threading.Lock()


def test_the_objects_in_the_state_of_an_optimizer_are_copied() -> None:
    test_a_machine_that_joins_late_continues_in_the_same_way(lambda parameters: Projected(parameters, lr=0.1), 1)


def test_an_unknown_state_of_an_optimizer_is_reported() -> None:
    training = Training(Unknown)
    training.step(0)
    with pytest.raises(StateError, match="the state of Unknown contains an object of the type lock, which other peers"):
        training.gradients.state()


def two_models(adder: LocalAdder) -> tuple[Gradients, list[nn.Linear], list[Optimizer]]:
    gradients, models = Gradients(adder, lambda: 1.0), [nn.Linear(2, 2), nn.Linear(2, 1)]
    return gradients, models, [torch.optim.SGD(model.parameters(), lr=0.1) for model in models]


def test_a_state_that_arrives_in_the_second_of_two_sums_gets_no_step_of_the_first_optimizer() -> None:
    class Restoring(LocalAdder):
        def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
            if not self.num_sums:
                return super().all_reduce(vector, contribution)
            gradients.restore(member.state())
            return AllReduceResult(0.0, 0, True, "")

    member, wanted, its_optimizers = two_models(LocalAdder())
    gradients, models, optimizers = two_models(Restoring())
    for own, other in zip(optimizers, its_optimizers, strict=True):
        gradients.register(own)
        member.register(other)
    with gradients.active():
        models[1](models[0](torch.ones(2))).sum().backward()
        nn.utils.clip_grad_norm_([*models[0].parameters(), *models[1].parameters()], 1.0)
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close([each.state_dict() for each in models], [each.state_dict() for each in wanted])


def test_a_state_freezes_what_the_others_do_not_train_but_not_what_a_gan_freezes_for_a_moment() -> None:
    member, (generator, critic), its_optimizers = two_models(LocalAdder())
    gradients, models, optimizers = two_models(LocalAdder())
    generator.bias.requires_grad_(False)
    for own, other in zip(optimizers, its_optimizers, strict=True):
        gradients.register(own)
        member.register(other)
    with member.active():
        for optimizer in reversed(its_optimizers):
            critic(generator(torch.ones(2))).sum().backward()
            optimizer.step()
            critic.requires_grad_(False)
    gradients.restore(member.state())
    assert [each.requires_grad for model in models for each in model.parameters()] == [True, False, True, True]
