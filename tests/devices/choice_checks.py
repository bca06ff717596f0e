"""Checks which device `peer` and `join` choose. test_checks.py runs this program."""

import math
from unittest import TestCase
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from grapevine.options.config import options_of_run, validated
from grapevine.tasks.device_choice import with_default_device
from grapevine.tasks.parts import assemble
from grapevine.tasks.placement import device_on_host
from grapevine.training.task import TaskError
from tests.daemon.tasks import NUM_INPUTS, Linear
from tests.devices import fake
from tests.devices.device import open_device

DEVICE = open_device()


class OnlyOnCpu(Linear):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return super().loss(outputs, torch.from_numpy(targets.numpy()))


class Broad(Linear):
    def model(self) -> nn.Module:
        return nn.Linear(NUM_INPUTS, 10_000)


class Nowhere(Linear):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        raise ValueError(f"no kernel for {outputs.device.type}")


def chosen(task: type, **options: object) -> torch.device:
    config = with_default_device(validated({"task": f"{task.__module__}:{task.__name__}", "peers": 1, **options}))
    assert "device" not in options_of_run(config.model_dump(exclude_unset=True))
    parts = assemble(config, 0, lambda event: None)
    parts.gradient_worker.close()
    assert {each.device for each in parts.replica.module.parameters()} == {parts.replica.device}
    return parts.replica.device


def check_the_default_is_the_accelerator_unless_an_option_needs_the_cpu() -> None:
    assert chosen(Linear) == DEVICE
    assert chosen(Linear, device="cpu") == fake.HOST
    assert with_default_device(validated({"trainer": "process"})).device == "cpu"


def check_a_task_that_fails_on_the_accelerator_gets_the_cpu() -> None:
    with TestCase().assertLogs("grapevine.peer") as logs:
        assert chosen(OnlyOnCpu) == fake.HOST
    assert "trains on the CPU, because it can't use fake:0: loss()" in logs.output[-1]
    with pytest.raises(TaskError):
        chosen(OnlyOnCpu, device=DEVICE.type)


def check_a_model_that_does_not_fit_gets_the_cpu() -> None:
    used = fake.counts["bytes"]
    for copies in (0.5, 1.5):  # the second one has room for the weights, but not for a gradient
        fake.settings.max_bytes = used + copies * 4 * 10_000 * (NUM_INPUTS + 1)
        with TestCase().assertLogs("grapevine.peer") as logs:
            assert chosen(Broad) == fake.HOST
        assert "has no room" in logs.output[-1]
        assert fake.counts["bytes"] <= used
    fake.settings.max_bytes = math.inf


def check_a_task_that_fails_on_both_devices_names_both_errors() -> None:
    with pytest.raises(TaskError, match=r"on fake:0, .*no kernel for fake.*; on the CPU, .*no kernel for cpu"):
        chosen(Nowhere)


def check_the_peers_of_a_host_take_its_accelerators_in_turn() -> None:
    config = with_default_device(validated({"peers": 4, "addresses": ["a:1", "b:1", "a:2", "b:2"]}))
    with patch.object(fake, "device_count", lambda: 2):
        assert [device_on_host(config, peer).index for peer in range(4)] == [0, 1, 1, 0]


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
