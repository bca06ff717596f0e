"""If sharding does not pay, the calls go straight to the model. Also tests how the steps of a script without an optimizer are counted."""

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.calls.module_call import ModuleCall
from grapevine.scripts.forward.hooks.profile.bypass import BypassPolicy
from grapevine.scripts.forward.hooks.profile.step_timer import StepTiming
from grapevine.scripts.forward.protocol.local_messages import DaemonReply
from grapevine.scripts.forward.protocol.messages import LogEntry, Position
from tests.scripts.forward.imagined import imagined

ALONE, SHARDED = StepTiming("alone", 0.1, 0.1), StepTiming("sharded", 0.1, 0.1)


def is_active(
    steps: Sequence[StepTiming], overhead: float = 0.1, *, is_allowed: bool = True, needs_others: bool = False
) -> bool:
    bypass = BypassPolicy()
    bypass.is_allowed = is_allowed
    for step in steps:
        bypass.add(step, overhead * step.seconds, needs_others=needs_others)
    return bypass.is_active


def test_the_bypass_begins_late_and_only_if_it_saves_time() -> None:
    steps = [SHARDED] * 8 + [ALONE] * 110
    assert is_active(steps)
    assert not is_active(steps[:90])
    assert not is_active([SHARDED] * 100 + steps), "sharding has paid for a while"
    assert not is_active(steps, overhead=0.01)
    assert not is_active(steps, is_allowed=False)
    assert not is_active(steps, needs_others=True)


def test_the_bypass_ends_if_others_may_help_again() -> None:
    steps, long = [ALONE] * 110, StepTiming("alone", 0.5, 0.5)
    assert is_active([*steps, long, ALONE])
    assert not is_active(steps + [long] * 6)
    assert not is_active([*steps, ALONE._replace(way="replicated"), ALONE])


class ListModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 1))

    def forward(self, samples: set[Tensor]) -> Tensor:
        loss: Tensor = self.inner(torch.cat([*samples])).square().mean()
        return loss


def train() -> list[float]:
    torch.manual_seed(0)
    model = ListModel()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        model({torch.randn(6, 4)}).backward()
        optimizer.step()
    return [float(each.detach().sum()) for each in model.parameters()]


def test_a_peer_that_follows_bypassed_calls_draws_the_same_random_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    expected, log = train(), dict[Position, LogEntry]()

    def run(*, bypasses: bool) -> list[float]:
        with imagined() as exchanges:
            exchanges.link.view, exchanges.profiler.bypass.is_active = DaemonReply(), bypasses
            monkeypatch.setattr(exchanges.profiler.bypass, "add", lambda *_, **__: None)
            if bypasses:
                monkeypatch.setattr(
                    exchanges,
                    "record",
                    lambda entry, data=None: log.setdefault(
                        entry.position, entry._replace(data=data()) if data else entry
                    ),
                )
            monkeypatch.setattr(exchanges, "lookup", lambda position, **_: log.get(position))
            return train()

    assert run(bypasses=False) != expected, "inner modules have seeds of their own"
    assert run(bypasses=True) == expected
    assert run(bypasses=False) == expected


@pytest.mark.parametrize("uses_backward", [True, False])
def test_calls_that_only_build_a_model_are_no_steps(uses_backward: bool) -> None:
    with imagined() as exchanges:
        model: Any = nn.Linear(4, 1)
        for _ in range(3 * uses_backward):
            model(torch.randn(2, 4))
        for _ in range(5):
            loss = model(torch.randn(6, 4)).sum()
            loss.backward() if uses_backward else torch.autograd.grad(loss, [model.weight])
        assert exchanges.profiler.steps == 5


def test_layers_that_are_called_one_after_another_are_one_step() -> None:
    with imagined() as communicator:
        layers = [nn.Linear(4, 4) for _ in range(6)]
        for step in range(1, 4):
            for layer in layers:
                layer(torch.randn(2, 4))
            assert communicator.profiler.steps == step


@pytest.mark.parametrize("intercepts_submodules", [True, False])
def test_nested_calls_do_not_change_the_step_count(
    intercepts_submodules: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ModuleCall, "can_shard_submodules", intercepts_submodules)
    with imagined() as communicator:
        model = nn.Sequential(nn.Linear(4, 4))
        for step in range(1, 4):
            model(torch.randn(1, 4))
            model[0](torch.randn(1, 4))
            assert communicator.profiler.steps == step


@pytest.mark.parametrize("has_optimizer", [True, False])
def test_a_prediction_after_the_training_is_not_a_step(has_optimizer: bool) -> None:
    with imagined() as communicator:
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(5):
            model(torch.randn(6, 4)).sum().backward()
            if has_optimizer:
                optimizer.step()
        del optimizer
        model(torch.randn(6, 4))
    assert communicator.profiler.steps == 5


@pytest.mark.slow
@pytest.mark.parametrize("num_passes", [1, 3])
def test_steps_count_if_the_first_forward_pass_runs_in_a_closure(num_passes: int) -> None:
    with imagined() as exchanges:
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)

        def closure() -> float:
            for _ in range(num_passes):
                model(torch.randn(6, 4)).sum().backward()
            return 0.0

        for _ in range(5):
            optimizer.step(closure)
        assert exchanges.profiler.steps == 5
