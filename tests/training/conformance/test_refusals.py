"""Tests that code which can't keep its meaning ends the run with an error that names the tensor or the optimizer."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim

from grapevine.system.exit_codes import Fatal
from grapevine.training.task import Task, TaskError
from tests.training.conformance import idioms
from tests.training.conformance.compare import settings_of, train
from tests.training.conformance.idioms import Params


class Broken(idioms.SelfNet):
    """Calls `in_pass` and `in_step` from its fourth step on, so a check at the start can't find the mistake."""

    layers = (idioms.Distilled, idioms.Centered)
    steps = 0

    def in_pass(self) -> None: ...

    def in_step(self) -> None: ...

    def loss(self, outputs: Any, targets: Any) -> Any:
        if self.steps >= 3:
            self.in_pass()
        return super().loss(outputs, targets)

    def before_optimizer_step(self, params: Params) -> None:
        if self.steps >= 3:
            self.in_step()
        self.steps += 1


async def assert_refused(message: str, task: type[Task] = Broken, peers: int = 1, **options: Any) -> None:
    with pytest.raises((Fatal, TaskError), match=message):
        await train(settings_of(task, peers, **options))


WRITES: dict[str, Callable[[Broken], object]] = {
    "shape of '2.center' changed": lambda task: setattr(task.net[2], "center", torch.zeros(2, 8)),
    "'2.center' was removed": lambda task: setattr(task.net[2], "center", None),
    "'2.calls' got floating-point values": lambda task: setattr(task.net[2], "calls", torch.tensor(0.5)),
    "'1.student' was replaced": lambda task: setattr(task.net[1], "student", nn.Linear(8, 8)),
    "'1.teacher.weight' was unfrozen": lambda task: task.net[1].teacher.requires_grad_(),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["in_pass", "in_step"])
@pytest.mark.parametrize("message", WRITES)
async def test_a_write_that_does_not_fit(monkeypatch: pytest.MonkeyPatch, message: str, method: str) -> None:
    monkeypatch.setattr(Broken, method, WRITES[message])
    await assert_refused(message)


async def test_a_pass_that_begins_late_to_write_to_a_parameter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Broken, "in_pass", lambda task: task.net[0].bias.data.mul_(0.5))
    await assert_refused("wrote to the trainable parameter '0.bias'")


async def test_a_parameter_that_the_forward_pass_creates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Broken, "steps", 3)
    monkeypatch.setattr(Broken, "in_pass", lambda task: setattr(task.net, "gain", nn.Parameter(torch.ones(1))))
    await assert_refused("creates or unfreezes the parameter 'gain'")


async def test_an_initialization_that_the_check_can_not_undo(monkeypatch: pytest.MonkeyPatch) -> None:
    pending = [0.5]
    monkeypatch.setattr(Broken, "steps", 3)
    monkeypatch.setattr(Broken, "in_pass", lambda task: pending and task.net[0].bias.data.fill_(pending.pop()))
    await assert_refused("initializes '0.bias'")


async def test_a_hook_that_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Broken, "before_optimizer_step", lambda _, params: params["typo"])
    await assert_refused(r"before_optimizer_step\(\).*KeyError")


@pytest.mark.slow
@pytest.mark.parametrize("task", [idioms.TeacherInForward, idioms.TeacherInHook])
async def test_a_teacher_that_a_parameter_server_would_not_share(task: type[Task]) -> None:
    await assert_refused("'1.teacher.weight'.*sync-sgd", task, 2, algorithm="sync-sgd", head_computes=False)


OPTIMIZERS: dict[str, Callable[[list[Tensor]], object]] = {
    "LBFGS": optim.LBFGS,
    "SparseAdam": optim.SparseAdam,
    "'0.bias' to both SGD and Adam": lambda params: [optim.SGD(params[:2]), optim.Adam(params[1:])],
    "not NoneType": lambda params: None,
    "unknown key 'scheduler'": lambda params: {"optimizer": optim.SGD(params), "scheduler": None},
    "scheduler that is never stepped": lambda params: optim.lr_scheduler.LinearLR(optim.SGD(params)).optimizer,
}


@pytest.mark.slow
@pytest.mark.parametrize("message", OPTIMIZERS)
async def test_an_optimizer_that_can_not_work(monkeypatch: pytest.MonkeyPatch, message: str) -> None:
    monkeypatch.setattr(idioms.WithoutRate, "optimizer", lambda _, params, *__: OPTIMIZERS[message]([*params.values()]))
    await assert_refused(message, idioms.WithoutRate)


class LearnedTemperature(idioms.Layers):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        self.temperature = nn.Parameter(torch.ones(()))
        return optim.SGD([*params.values(), self.temperature], lr)


async def test_a_trained_parameter_outside_the_model() -> None:
    await assert_refused("self.temperature", LearnedTemperature)
