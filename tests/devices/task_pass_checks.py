"""Checks the forward and backward pass of a task on the device. test_checks.py runs this program."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import build_model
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


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
