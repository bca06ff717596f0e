"""A task with a schedule-free optimizer validates and saves the weights of its `eval()`."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ConfigError
from grapevine.training.step.optimizer import MasterOptimizer
from tests.training.conformance import tasks
from tests.training.conformance.compare import spec_of
from tests.training.copying_optimizers import ScheduleFree


class Free(tasks.Classifier):
    def optimizer(self, params: Any, name: str, lr: float) -> Any:
        return ScheduleFree(params.values())


class Clipping(Free):
    def before_optimizer_step(self, params: Any) -> None:
        nn.utils.clip_grad_norm_(params.values(), 1.0)


class Switching(tasks.Classifier):
    def optimizer(self, params: Any, name: str, lr: float) -> Any:
        self.made = ScheduleFree(params.values())
        return self.made

    def saved_state(self, model: nn.Module) -> Any:
        self.made.eval()
        return model.state_dict()


def _simulation(task: type = Free, **options: Any) -> Simulation:
    settings = {"task": spec_of(task), "peers": 2, "algorithm": "dpsgd", "closing": "barrier", "max_rounds": 7}
    return Simulation(validated(settings | {"batch_size": 8, "lr": 0.05} | options), exact=True)


def _trained(task: type = Free, **options: Any) -> Simulation:
    (simulation := _simulation(task, **options)).run()
    assert simulation.failure is None
    return simulation


def _optimizer(simulation: Simulation, peer: int = 0) -> MasterOptimizer:
    found = (
        simulation.peers[peer].device.accumulator.local_optimizer or simulation.peers[peer].algorithm.state.optimizer
    )
    assert isinstance(found, MasterOptimizer)
    return found


def _after_eval(simulation: Simulation, peer: int = 0) -> Tensor:
    optimizer: Any = _optimizer(simulation, peer).rule.optimizers[0]
    optimizer.eval()
    return nn.utils.parameters_to_vector(optimizer.parameters).detach()


@pytest.mark.parametrize(
    "options",
    [
        {"peers": 1},
        {},
        {"partition": "sorted", "mix_gradients": False},
        {"local_steps": 2},
        {"algorithm": "ring-all-reduce"},
        {"algorithm": "sync-sgd"},
    ],
    ids=str,
)
def test_the_result_has_the_weights_of_eval(options: dict[str, Any]) -> None:
    simulation = _trained(**options)
    peers = simulation.peers[: 1 if options.get("algorithm") == "sync-sgd" else None]
    result = simulation.models()[: len(peers)].mean(0)
    training = torch.stack([each.algorithm.state.params for each in peers]).mean(0)
    expected = torch.stack([_after_eval(simulation, each.peer) for each in peers]).mean(0)
    size = len(expected)
    assert (result[:size] - expected).norm() < 0.02 * (training[:size] - expected).norm()


def test_pieces_equal_the_whole_model_and_leave_the_training_alone() -> None:
    state = _trained().peers[0].algorithm.state
    before = state.params.clone()
    pieces = [state.evaluated(state.params[at : at + 7], at) for at in range(0, len(before), 7)]
    torch.testing.assert_close(torch.cat(pieces), state.evaluated(state.params, 0))
    assert torch.equal(state.params, before)


@pytest.mark.parametrize("peers", [1, 2])
def test_a_loaded_state_gives_these_weights_without_a_step(peers: int) -> None:
    source, resumed = _trained(peers=peers), _simulation(peers=peers)
    (state := resumed.peers[0].algorithm.state).params.normal_()  # a peer loads its model last
    _optimizer(resumed).load_state_dict(_optimizer(source).state_dict())
    state.params.copy_(source.peers[0].algorithm.state.params)
    result, expected = state.evaluated(state.params, 0), _after_eval(source)
    torch.testing.assert_close(result[: len(expected)], expected)


def test_a_task_that_calls_eval_itself_gets_the_training_weights() -> None:
    simulation = _trained(Switching, peers=1)
    assert torch.equal(simulation.models()[0], simulation.peers[0].algorithm.state.params)


@pytest.mark.parametrize(
    ("task", "options", "mixes"),
    [
        (Free, {"partition": "sorted"}, True),
        (Clipping, {"partition": "sorted"}, True),
        (Free, {}, True),
        (Free, {"partition": "sorted", "mix_gradients": False}, False),
        (Free, {"partition": "sorted", "local_steps": 2}, False),
        (tasks.Classifier, {"partition": "sorted", "optimizer": "adamw"}, False),
        (Clipping, {"partition": "own", "mix_gradients": True}, True),
        (Clipping, {"partition": "own", "mix_gradients": False}, False),
    ],
)
def test_gradients_are_mixed_by_default(task: type, options: dict[str, Any], mixes: bool) -> None:
    assert bool(_simulation(task, **options).peers[0].algorithm.state.plan.mix_gradients) == mixes


def test_no_default_sends_private_gradients_before_the_task_can_add_noise() -> None:
    with pytest.raises(ConfigError, match="add --mix-gradients if it adds none"):
        _simulation(Clipping, partition="own")
