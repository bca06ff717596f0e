"""The task `idioms.ClipsSelfNet`, with its model in a global variable."""

from typing import Any

from torch import nn

from tests.training.conformance.idioms import Params, network
from tests.training.conformance.tasks import Classifier

net: Any = network()


class GlobalModel(Classifier):
    def model(self) -> Any:
        return net

    def loss(self, outputs: Any, targets: Any) -> Any:
        return super().loss(outputs, targets) + 0.1 * net[0].weight.square().sum()

    def before_optimizer_step(self, params: Params) -> None:
        nn.utils.clip_grad_norm_(net.parameters(), 0.25)
