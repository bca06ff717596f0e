"""A task for the tests of the monitoring. Some of its losses are NaN, so that the alert for this problem fires."""

from typing import ClassVar

import torch
from torch import Tensor

from grapevine.training.tasks.digits import DigitsMLP

NAN_EVERY = 25


class SometimesNan(DigitsMLP):
    """The task `digits`, but in training the loss of every 25th chunk of a peer is NaN."""

    repeatable: ClassVar[bool] = False

    def __init__(self) -> None:
        super().__init__()
        self._chunks = 0

    def evaluate(self, model: torch.nn.Module) -> dict[str, float]:
        return {"recall@5": 0.75, "reward": -2.0}

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        mean = super().loss(outputs, targets)
        if not outputs.requires_grad:
            return mean
        self._chunks += 1
        return mean * torch.nan if self._chunks % NAN_EVERY == 0 else mean
