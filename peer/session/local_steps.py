"""Lets each machine make several steps alone, before all continue with the mean of their models. This is for slow links.

Each machine makes its steps with its part of the batches, so the training is as fast as with shared gradients, but the steps are less
exact. The machines exchange how far their models have moved since the last mean, because these small values lose less when they are
rounded.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import torch
from torch import Tensor

from grapevine.session.gradients import Gradients
from grapevine.sharing.contribution import Contribution, Sum


class LocalSteps:
    """Averages the models of all machines after every `num_steps` steps of the first optimizer.

    allocate: returns a vector with so many elements. average: replaces this vector by the mean of all machines, and returns None if there
    are no others."""

    def __init__(
        self,
        num_steps: int,
        gradients: Gradients,
        allocate: Callable[[int], Tensor],
        average: Callable[[Tensor, Contribution], Sum | None],
    ) -> None:
        self._num_steps = num_steps
        self._gradients = gradients
        self._allocate = allocate
        self._average = average
        self._count = 0
        self._samples = 0.0
        self._tensors: list[Tensor] = []
        self._start = self._vector = torch.empty(0)

    def begin(self) -> None:
        """Continue from the present model, which all machines have."""
        self._count, self._samples = 0, 0.0
        tensors = self._gradients.float_tensors()
        if [id(tensor) for tensor in tensors] != [id(tensor) for tensor in self._tensors]:
            self._tensors = tensors
            size = sum(tensor.numel() for tensor in tensors)
            self._start, self._vector = torch.empty(size, dtype=torch.float32), self._allocate(size)
        _read(self._tensors, self._start)

    def add(self, samples: float) -> None:
        """Record the samples of a step."""
        self._samples += samples

    def step(self, optimizer: torch.optim.Optimizer) -> None:
        """Handle a step of an optimizer."""
        if optimizer is not self._gradients.optimizers[0]:
            return
        self._count += 1
        if self._count == self._num_steps:
            self._exchange()
            self.begin()

    @torch.no_grad()
    def _exchange(self) -> None:
        """Replace the model by the mean of all machines' models."""
        _read(self._tensors, self._vector)
        self._vector.sub_(self._start)
        is_finite = bool(self._vector.isfinite().all())
        if not is_finite:
            self._vector.zero_()
        kind = hashlib.sha256(repr([tensor.shape for tensor in self._tensors]).encode()).hexdigest()[:16]
        total = self._average(self._vector, Contribution(kind, self._samples * is_finite, 1, True, ""))
        if total is not None and total.weight and total.present:
            self._vector.add_(self._start)
            parts = self._vector.split([tensor.numel() for tensor in self._tensors])  # type: ignore[no-untyped-call]
            for tensor, part in zip(self._tensors, parts, strict=True):
                tensor.data.copy_(part.view(tensor.shape))


def _read(tensors: list[Tensor], out: Tensor) -> None:
    """Copy the tensors into one vector."""
    parts = out.split([tensor.numel() for tensor in tensors])  # type: ignore[no-untyped-call]
    for tensor, part in zip(tensors, parts, strict=True):
        part.copy_(tensor.detach().flatten())
