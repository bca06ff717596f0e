"""Checks that the checks and evaluations of a task run on the device, and need no memory for a model there. test_checks.py runs it."""

import copy
import gc
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from grapevine import register_state
from grapevine.options.config import validated
from grapevine.tasks.launch.single_machine import SingleMachine
from grapevine.tasks.placement import make_gradient_worker
from grapevine.training import devices
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.evaluate import Evaluator
from grapevine.training.model.replica import Replica, StateInUse
from grapevine.training.task import Batch, Task, TaskError
from tests.devices import fake
from tests.devices.device import IS_FAKE
from tests.devices.task import DEVICE, Kernel, Signs

WIDTH = 256


class Plain(Signs):
    """It also works on the CPU."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)


class Wide(Signs):
    """The constructor creates its model on the device."""

    eval_batch_size = 2

    def __init__(self) -> None:
        with DEVICE:
            layers = [nn.Linear(WIDTH, WIDTH) for _ in range(8)]
            self.net = nn.Sequential(Kernel(), nn.Linear(2, WIDTH), *layers, nn.Linear(WIDTH, 2))
        register_state("net", self.net)

    def model(self) -> nn.Module:
        return self.net


class Direct(Signs):
    def model(self) -> nn.Module:
        return nn.Sequential(Kernel(), nn.Linear(2, 2, device=DEVICE))


def checked(task: Task) -> Replica:
    return Replica(task, device=DEVICE).check()


def weights(replica: Replica) -> Tensor:
    return replica.model.read_vector(torch.empty(replica.model.layout.dim))


def used_bytes() -> int:
    gc.collect()
    return int(fake.counts["bytes"] if IS_FAKE else torch.get_device_module(DEVICE).memory_allocated())


@contextmanager
def allocating_less_than(num_bytes: float) -> Iterator[None]:
    backend = torch.get_device_module(DEVICE)
    if not IS_FAKE and not hasattr(backend, "max_memory_allocated"):  # MPS
        yield
        return
    before = fake.counts["peak_bytes"] = used_bytes()
    if not IS_FAKE:
        backend.reset_peak_memory_stats()
    yield
    assert (fake.counts["peak_bytes"] if IS_FAKE else backend.max_memory_allocated()) - before < num_bytes


@contextmanager
def evaluating(replica: Replica) -> Iterator[None]:
    """Keep the module on another thread, with other weights."""
    has_begun, may_end = threading.Event(), threading.Event()

    def evaluate() -> None:
        with suppress(SystemExit), replica.lend(torch.ones(replica.model.layout.dim)):
            has_begun.set()
            may_end.wait(60)

    (thread := threading.Thread(target=evaluate, daemon=True)).start()
    assert has_begun.wait(60)
    try:
        yield
    finally:
        may_end.set()
        thread.join()


def check_an_evaluation_equals_that_of_the_cpu_and_leaves_no_trace() -> None:
    class Mixed(Plain):
        def model(self) -> nn.Module:
            module = super().model()
            module.half_precision = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
            return module

        def evaluate(self, model: nn.Module) -> Mapping[str, float]:
            model.train()(torch.eye(2))  # changes BatchNorm's buffers
            return {"sum": model.get_parameter("half_precision").add_(1).sum().item()}

    replica, on_cpu = checked(Mixed()), Replica(Mixed()).check()
    state, vector = copy.deepcopy(replica.module.state_dict()), weights(replica) + 0.5
    found, expected = (Evaluator(each).evaluate(vector) for each in (replica, on_cpu))
    assert (found.loss, found.accuracy) == pytest.approx((expected.loss, expected.accuracy), rel=0.01)
    assert found.metrics == expected.metrics == {"sum": 5.0}
    assert torch.equal(vector, weights(replica) + 0.5)
    assert all(torch.equal(each, state[name]) for name, each in replica.module.state_dict().items())


def check_checks_and_evaluations_allocate_no_vector_on_the_device() -> None:
    Evaluator(warm := Replica.load(f"{__name__}:Wide", 0, device=DEVICE).check(), 4).evaluate(
        weights(warm)
    )  # libraries allocate their workspaces once
    replica, limit = Replica.load(f"{__name__}:Wide", 0, device=DEVICE), 0.25 * 4 * 8 * WIDTH**2
    with allocating_less_than(limit):
        replica.check()
    vector = weights(replica)
    with allocating_less_than(limit):
        Evaluator(replica, 4).evaluate(vector + 1)
    assert torch.equal(weights(replica), vector)


def check_loading_a_state_keeps_the_weights() -> None:
    replica = Replica.load(f"{__name__}:Wide", 0, device=DEVICE).check()
    state, vector = replica.state_dict(), weights(replica) + 1
    replica.model.load(vector)
    replica.load_state_dict(state, {})
    assert state["registered"]
    assert torch.equal(weights(replica), vector)


def check_weights_that_are_created_on_the_device_depend_only_on_the_seed() -> None:
    for name in ("Wide", "Direct"):
        first, other, again = (weights(Replica.load(f"{__name__}:{name}", seed, device=DEVICE)) for seed in (1, 2, 1))
        assert torch.equal(first, again)
        assert not torch.equal(first, other)
        assert torch.equal(first, weights(Replica.load(f"{__name__}:{name}", 1))), "as `export` loads it"


def check_the_cpu_refuses_a_model_that_needs_the_device() -> None:
    with pytest.raises(TaskError, match=f"needs a GPU.*train with --device {DEVICE.type}"):
        Replica(Direct()).check()


def check_evaluate_may_pass_tensors_of_either_device() -> None:
    class Both(Signs):
        def evaluate(self, model: Any) -> Mapping[str, float]:
            x, copied = torch.ones(1, 2), copy.deepcopy(model)
            assert not model(x.to(DEVICE)).is_cpu
            assert copied.cpu()[1:](x).is_cpu
            with torch.inference_mode():
                return {"difference": (model(x) - model[3](model[1](x))).numpy().max()}

    replica = checked(Both())
    assert Evaluator(replica).metrics(weights(replica)) == {"difference": 0.0}
    with pytest.raises(RuntimeError, match="needs a GPU"):
        replica.module(torch.ones(2, 2))


def check_evaluate_runs_on_the_cpu_if_it_must() -> None:
    class ReadsWeights(Plain):
        calls = 0

        def evaluate(self, model: Any) -> Mapping[str, float]:
            self.calls += 1
            return {"bias": model[1].bias.detach().numpy().sum(), "calls": self.calls}

    class WritesInputs(Plain):
        def model(self) -> nn.Module:
            return nn.Sequential(*super().model().children(), nn.ReLU(inplace=True))

        def evaluate(self, model: Any) -> Mapping[str, float]:
            model[2](x := -torch.ones(2))
            return {"input": x.sum().item()}

    for task, expected in ((ReadsWeights(), {"bias": 2.0, "calls": 1.0}), (WritesInputs(), {"input": 0.0})):
        vector = weights(replica := checked(task))
        assert Evaluator(replica).metrics(torch.ones_like(vector)) == expected
        assert all(each.device == DEVICE for each in replica.module.state_dict().values())
        assert torch.equal(weights(replica), vector)


def check_the_weights_that_evaluate_keeps_do_not_change() -> None:
    class Best(Signs):
        def evaluate(self, model: nn.Module) -> Mapping[str, float]:
            self.best = getattr(self, "best", model.state_dict())
            return {}

    vector = weights(replica := checked(task := Best()))
    for value in (1.0, 2.0):
        Evaluator(replica).metrics(torch.full_like(vector, value))
    assert task.best["3.bias"].eq(1).all()


def check_batches_shrink_until_they_fit() -> None:
    class Hungry(Plain):
        def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Any]:
            if len(batch.targets) > 1:
                raise torch.OutOfMemoryError("no room")
            return super().loss_and_outputs(model, batch)

        def model(self) -> nn.Module:
            return nn.Linear(2, 2)

    vector = weights(replica := checked(Hungry()))
    found = Evaluator(replica).loss(vector)
    x, y = replica.task.train_data()[:]
    assert found == pytest.approx(replica.task.loss(replica.module(x.to(DEVICE)), y.to(DEVICE)).item(), rel=0.01)


def check_the_untrained_loss_has_the_initial_frozen_weights() -> None:
    replica = Replica.load(f"{__name__}:Frozen", 0, device=DEVICE).check()
    expected = Evaluator(replica).loss(vector := weights(replica))
    replica.model.load(vector + 1)
    (bias := replica.module.get_parameter("4.bias"))[0] = 9
    assert Evaluator(replica).untrained_loss() == pytest.approx(expected)
    assert bias[0] == 9


class Frozen(Signs):
    def model(self) -> nn.Module:
        return nn.Sequential(*super().model().children(), nn.Linear(2, 2).requires_grad_(False))


def check_weights_that_arrive_during_an_evaluation_are_used_for_the_next_pass() -> None:
    replica = checked(Plain())
    worker, vector = LocalGradientWorker(replica.task, replica.model, replica.train_data), weights(replica) + 0.5
    with evaluating(replica):
        worker.load(vector)
        assert replica.module.get_parameter("1.bias").eq(1).all()
    found = worker.compute(np.arange(8)).loss_sum
    worker.load(vector)
    assert found == worker.compute(np.arange(8)).loss_sum


def check_an_abandoned_evaluation_returns_the_weights_once() -> None:
    vector = weights(replica := checked(Plain()))
    with evaluating(replica):
        replica.model.recover(0)
        assert torch.equal(weights(replica), vector)
        replica.model.load(vector + 1)
    assert torch.equal(weights(replica), vector + 1)


def check_other_threads_leave_a_device_without_streams_to_the_pass() -> None:
    with mock.patch.object(devices, "has_streams", return_value=False), ThreadPoolExecutor(1) as other:
        replica = checked(Frozen())
        config = validated({"trainer": "process", "device": DEVICE.type})
        worker, kind = make_gradient_worker(config, 0, replica, replica.train_data)
        assert kind == "thread"
        worker.compute(np.arange(4))
        assert [(each.is_cpu, each.item()) for each in replica.integers.values()] == [(True, 1)]
        with replica.model.lock, pytest.raises(StateInUse):
            other.submit(replica.state_dict, seconds=0).result()
        replica.load_state_dict({}, {name: each + 4 for name, each in replica.integers.items()})
        worker.compute(np.arange(4))
        assert [each.item() for each in replica.integers.values()] == [6]


def check_the_baseline_uses_the_device() -> None:
    machine = SingleMachine(validated({"task": "tests.devices.task:Signs", "device": DEVICE.type, "lr": 0.5}))
    before = machine.evaluator.loss(machine.params)
    for _ in range(3):
        machine.step(0.0)
    assert machine.evaluator.loss(machine.params) < before


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
