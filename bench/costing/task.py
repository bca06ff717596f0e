"""The workload of this process as a task."""

from collections.abc import Mapping
from typing import Any, ClassVar

from torch import Tensor, nn
from torch.optim import Optimizer

import grapevine
from costing.models import RATE, make_model, make_optimizers, marked_loss
from costing.samples import DATA, TEST_SAMPLES, TRAIN_SAMPLES
from costing.workload import Workload, mark

WORKLOAD = Workload.of_process()
make_data, loader_options = DATA[WORKLOAD.data]


class Timed(grapevine.Task):
    defaults: ClassVar = {"optimizer": "adamw", "lr": RATE, "batch_size": WORKLOAD.batch_size}
    loader = loader_options

    def model(self) -> nn.Module:
        return make_model(WORKLOAD)

    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float) -> list[Optimizer]:
        return make_optimizers(WORKLOAD, params.values())

    def train_data(self) -> Any:
        return make_data(TRAIN_SAMPLES)

    def test_data(self) -> Any:
        return make_data(TEST_SAMPLES)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return marked_loss(outputs, targets)


class WithSteps(Timed):
    """Also marks its steps, to tell them from the passes of the checks."""

    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        mark("step")
