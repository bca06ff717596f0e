"""Lets each machine make several steps alone, before all continue with one model again. This is for slow links.

Each machine makes its steps with its part of the batches. The machines exchange how far their models have moved, because these small values
lose less when they are rounded. Steps with a part of a batch gain less than those with a whole one. So the mean change D gets Nesterov
momentum, as in DiLoCo (Douillard et al. 2023, arXiv 2311.08105):

    v = mu v + D,    x = x + D + mu v

Each machine sends its own step u = (1 + mu) D_i + mu^2 v, and all add the mean of these steps to x. So all have the same model, even if one
has joined late and has another v.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from typing import Final, TypeAlias

import torch
from torch import Tensor

from grapevine.script.split.gradients import Gradients
from grapevine.script.split.transfers import copy_from_host, copy_to_host, pairs_of
from grapevine.script.step_settings import StepSettings
from grapevine.sharing.contribution import Contribution, Sum

#: The momentum mu. With 0.5, four machines with 16 local steps reach about the loss of one machine, with AdamW and with SGD. DiLoCo's 0.9
#: is made for hundreds of local steps. With a few, the training becomes unstable.
MOMENTUM: Final = 0.5

#: Replaces a vector by the mean of all machines, and returns None if there are no others. The number is that of the samples of all.
Average: TypeAlias = Callable[[Tensor, Contribution, float], Sum | None]


class Averaging:
    """Gives all machines the same model after every `num_steps` steps of the first optimizer.

    allocate: returns a vector with so many elements. count: the number of steps since the last exchange."""

    def __init__(
        self, num_steps: int, gradients: Gradients, allocate: Callable[[int], Tensor], average: Average
    ) -> None:
        self.count = 0
        self._num_steps = num_steps
        self._gradients = gradients
        self._allocate = allocate
        self._average = average
        self._samples = self._num_whole = 0.0
        self._tensors: list[Tensor] = []
        self._start = self._vector = self._velocity = torch.empty(0, device="cpu")
        self._settings = StepSettings()
        self._common_settings = ""  # of the machine that has trained longest, if the own ones differ

    def begin(self) -> None:
        """Continue from the present model, which all machines have."""
        self.count, self._samples, self._num_whole = 0, 0.0, 0.0
        tensors = self._gradients.float_tensors()
        if [id(tensor) for tensor in tensors] != [id(tensor) for tensor in self._tensors]:
            self._tensors = tensors
            size = sum(tensor.numel() for tensor in tensors)
            self._start, self._vector = torch.empty(size, dtype=torch.float32, device="cpu"), self._allocate(size)
            # The parameters come first. Buffers get no momentum, which could make a variance negative.
            self._velocity = torch.zeros(
                sum(each.numel() for each in tensors if each.requires_grad), dtype=torch.float32, device="cpu"
            )
        self._read(self._start)

    def add(self, samples: float, num_whole: float) -> None:
        """Record the samples of a step before it is made. num_whole: those of all machines; 0: unknown."""
        self._samples, self._num_whole = self._samples + samples, self._num_whole + num_whole
        if self._common_settings:
            self._settings.apply(self._gradients.optimizers[0].param_groups, self._common_settings)

    def step(self, optimizer: torch.optim.Optimizer, *, is_alone: bool) -> None:
        """Handle a step of an optimizer. is_alone: whether this machine computes the whole batches, so that it needs no momentum."""
        first = self._gradients.optimizers[0]
        if optimizer is first:
            self._settings.restore()
            self.count += 1
        if self.count > self._num_steps or (self.count == self._num_steps and self._gradients.is_between_steps):
            self._exchange(self._settings.read(first.param_groups), 0.0 if is_alone else MOMENTUM)
            self.begin()

    @torch.no_grad()
    def _exchange(self, settings: str, momentum: float) -> None:
        """Replace the model by the common one of all machines. settings: those of the optimizer."""
        self._read(self._vector)
        self._vector.sub_(self._start)
        step = self._vector[: self._velocity.numel()]
        step.mul_(1 + momentum).add_(self._velocity, alpha=momentum**2)
        is_finite = math.isfinite(self._vector.sum()) or bool(self._vector.isfinite().all())  # the sum is much faster
        if not is_finite:
            self._vector.zero_()
        kind = "-" + hashlib.sha256(repr([tensor.shape for tensor in self._tensors]).encode()).hexdigest()[:16]
        own = Contribution(kind, self._samples * is_finite, 1, True, settings, self._vector.numel() - step.numel())
        total = self._average(self._vector, own, self._num_whole)
        if total is None or not (total.weight and total.present):
            self._velocity.zero_()
            return
        self._common_settings = "" if total.settings == settings else total.settings
        self._velocity.lerp_(step, 1 / (1 + momentum))  # (mu v + u) / (1 + mu) = mu v + D
        self._start.add_(self._vector)
        self.go_back()

    def go_back(self) -> None:
        """Return to the last model that all machines had."""
        with self._gradients.copy_time.measured():
            copy_from_host(pairs_of(self._start, self._tensors))

    def _read(self, vector: Tensor) -> None:
        """Copy the model into a vector."""
        with self._gradients.copy_time.measured(self._tensors):
            copy_to_host(pairs_of(vector, self._tensors))
