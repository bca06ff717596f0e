"""Tasks that define their own optimizer. Some algorithms or options do not work with every optimizer."""

from collections.abc import Mapping

import torch
from torch import nn

from grapevine.training.task import Optimizer
from tests.daemon.tasks import Linear


class OwnOptimizer(Linear):
    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float) -> Optimizer:
        return torch.optim.SGD(list(params.values()), lr=lr, weight_decay=0.01)


class OwnRMSprop(Linear):
    """A task with RMSprop. The length of its steps does not depend on the scale of the gradient, unlike with SGD."""

    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float) -> Optimizer:
        return torch.optim.RMSprop(list(params.values()), lr=lr)
