"""Checks the forward and backward pass of a task on the device. test_checks.py runs this program."""

from collections import UserDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import TestCase
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import Subset, TensorDataset

from grapevine.compare.baseline import train_alone
from grapevine.launch.slots.start import local_slot
from grapevine.options.config import validated
from grapevine.options.problem import difference
from grapevine.tasks.device_choice import warn_about_unused_device
from grapevine.tasks.launch.single_machine import SingleMachine
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.evaluate import Evaluator
from grapevine.training.host_calls import accepting_host_inputs
from grapevine.training.model import flat
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.moving import moved, tensors_of
from grapevine.training.probe import with_behaviour
from grapevine.training.problem import describe_problem
from grapevine.training.task import Batch, build_model
from grapevine.training.usage import Marks
from tests.devices import fake
from tests.devices.device import open_device
from tests.training.conformance.tasks import Masked

DEVICE = open_device()


class Squares(Masked):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.square().mean()


def check_a_pass_synchronizes_once_and_equals_that_of_the_cpu() -> None:
    task, gradients = Squares(), []
    for device in (fake.HOST, DEVICE):
        module = build_model(task, seed=0)
        module.unused = torch.nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
        torch.nn.init.zeros_(module.get_parameter("1.weight"))  # the first layer gets zero gradients
        model = FlatModel(module.to(device))
        worker = LocalGradientWorker(task, model, task.train_data())
        before = fake.counts["syncs"]
        chunk = worker.compute(np.arange(8))
        assert fake.counts["syncs"] - before == (device == DEVICE), fake.places
        gradients.append(chunk.gradient.cpu())
        assert Marks(model.layout, fake.HOST).remove(gradients[-1]) == {"unused"}
    torch.testing.assert_close(gradients[0], gradients[1])


class Pair(NamedTuple):
    left: Any
    right: Any


@dataclass(frozen=True, slots=True)
class Frozen:
    x: Any


class Encoding(UserDict[str, Any]):
    def to(self, device: torch.device) -> None:
        raise AssertionError("this would synchronize")


class ReadOnly(Mapping[str, Any]):
    def __init__(self, **parts: Any) -> None:
        self._parts = parts

    def __getitem__(self, key: str) -> Any:
        return self._parts[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._parts)

    def __len__(self) -> int:
        return len(self._parts)


class Graph:
    def __init__(self, x: Tensor) -> None:
        self.x, self.sizes = x, x

    def to(self, device: torch.device) -> None:
        self.x = self.x.to(device)


def check_a_batch_keeps_its_types_and_the_original_stays_on_the_host() -> None:
    x, layer = torch.ones(2), nn.Linear(1, 1)
    unknown = SimpleNamespace(x=x, layer=layer, name="a")
    parts = (Pair(x, 3), [x], Frozen(x), Encoding(x=x), ReadOnly(x=x), unknown)
    before = fake.counts.copy()
    batch = Batch(parts, parts).to(DEVICE)
    assert (fake.counts["syncs"], fake.counts["to_device"]) == (before["syncs"], before["to_device"] + 1)
    assert batch.targets is batch.arguments
    assert [*map(type, batch.targets)] == [*map(type, parts)]
    assert [each.device for each in tensors_of(batch)] == [DEVICE] * len(parts)
    assert [each.is_cpu for each in tensors_of([parts, moved(batch, fake.HOST)])] == [True] * 2 * len(parts)
    assert moved(unknown, DEVICE).layer is layer
    packed, graph = moved([pack_sequence([x]), original := Graph(x)], DEVICE)
    assert [each.is_cpu for each in (packed.data, packed.batch_sizes)] == [False, True]
    assert [each.is_cpu for each in (graph.x, graph.sizes, original.x)] == [False, True, True]


class Wrapping(nn.Linear):
    def forward(self, x: Any) -> Any:
        return Frozen(super().forward(x.x if isinstance(x, Frozen) else x))


class OnDevice(Masked):
    def model(self) -> nn.Module:
        return Wrapping(3, 2)

    def train_data(self) -> TensorDataset:
        return TensorDataset(torch.arange(48.0).view(16, 3).to(DEVICE), (torch.arange(16) % 2).to(DEVICE))

    def test_data(self) -> TensorDataset:
        return self.train_data()

    def loss(self, outputs: Any, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs.x, targets)

    def accuracy(self, outputs: Any, targets: Tensor) -> float:
        return float((outputs.x.numpy().argmax(1) == targets.numpy()).mean())


def check_a_dataset_on_the_device_and_an_output_object() -> None:
    results = []
    problems = []
    for device in (fake.HOST, DEVICE):
        replica = Replica(task := OnDevice(), device=device).check()
        problem, batch = describe_problem(replica.train_data, replica.module)
        problems.append(with_behaviour(problem, replica, batch))
        worker, before = LocalGradientWorker(task, replica.model, replica.train_data), fake.counts["syncs"]
        chunk = worker.compute(np.arange(8))
        assert device == fake.HOST or fake.counts["syncs"] == before + 1
        results.append((chunk.gradient.cpu(), Evaluator(replica).test(replica.model.vector.cpu())))
    torch.testing.assert_close(results[0], results[1], rtol=1e-4, atol=1e-4)
    assert [len(each.behaviour) for each in problems] == [2, 2]
    assert difference(*problems) is None
    with accepting_host_inputs(replica.module, DEVICE):
        assert replica.module(Frozen(torch.ones(3))).x.is_cpu
    data = task.train_data()
    problem = describe_problem(data, replica.module)[0]
    assert problem == describe_problem(TensorDataset(*moved(data.tensors, fake.HOST)), replica.module)[0]
    assert problem.labels
    for each in (data, Subset(data, range(16)), SimpleNamespace(targets=data.tensors[1])):
        assert task.targets(each).tolist() == [0, 1] * 8  # type: ignore[arg-type]


def check_parameters_are_aligned_without_more_memory() -> None:
    module = nn.Sequential(nn.Linear(4, 3), nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 3)).to(DEVICE)
    before = fake.counts["bytes"]
    model = FlatModel(module, keeps_masters=False)
    assert fake.counts["bytes"] <= before
    assert [param.storage_offset() % 4 for param in module.parameters()] == [0] * 8
    before = fake.counts["to_device"]
    model.load(vector := torch.arange(float(model.layout.dim)))
    assert fake.counts["to_device"] == before + 3  # the odd bias, and the parts before and after it
    assert torch.equal(torch.cat([param.flatten() for param in module.parameters()]).cpu(), vector)


def check_a_load_from_the_host_synchronizes_once_per_piece() -> None:
    module = nn.Sequential(*(nn.Conv2d(3, 3, 3) for _ in range(8))).to(DEVICE, memory_format=torch.channels_last)  # type: ignore[call-overload]
    model = FlatModel(module, keeps_masters=False)
    for piece, syncs in ((flat.PIECE, 1), (model.layout.dim // 2, 2)):
        expected, before = torch.randn(model.layout.dim), fake.counts["syncs"]
        with patch.object(flat, "PIECE", piece):
            model.load(vector := expected.pin_memory())
        vector.zero_()
        assert fake.counts["syncs"] == before + syncs
        assert torch.equal(model.vector.cpu(), expected)


def check_the_baseline_steps_on_the_device() -> None:
    options = {
        "task": "tests.daemon.tasks:Linear",
        "optimizer": "adam",
        "algorithm": "shared-batch",
        "peers": 1,
        "max_rounds": 3,
    }
    cpu, config = (validated({**options, "device": each}) for each in ("cpu", DEVICE.type))
    for is_timed in (False, True):
        assert SingleMachine(config, is_timed=is_timed).params.device == DEVICE
    losses = [train_alone(each, simulated=False)["curve"][-1]["loss"] for each in (cpu, config)]
    torch.testing.assert_close(losses[0], losses[1], rtol=1e-3, atol=0)


def check_only_the_default_device_causes_a_warning() -> None:
    keyring: Any = None
    with TestCase().assertLogs("grapevine.peer") as logs:
        for options in ({}, {"device": "cpu"}, {"device": "fake"}):
            for peer in range(2):
                warn_about_unused_device(local_slot(validated({"peers": 2, **options}), peer, keyring).config, peer)
    assert ["use --device fake" in line for line in logs.output] == [True]


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
