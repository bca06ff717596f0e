"""Computes the gradient of a micro-batch (chunk) at given parameters.

The trainer calls `LocalGradientWorker` in its thread or in a separate process (grapevine/training/gradient_process.py). The simulator calls
it too."""

from __future__ import annotations

import math
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import Dataset

from grapevine.training.data import Indices, SampleStream
from grapevine.training.devices import selected
from grapevine.training.flat import FlatModel
from grapevine.training.reading import batch_reader
from grapevine.training.task import Task, seeded


class Chunk(NamedTuple):
    """The computed gradient of a chunk with b samples.

    Attributes:
        gradient: [d] The SUM of the samples' gradients, on the CPU. For the float buffers of the model, it contains minus b times their
            change. The next call of `compute` may overwrite it.
        finite: Whether all gradients and losses are finite.
    """

    gradient: Tensor
    num_samples: int
    loss_sum: float
    finite: bool


class LocalGradientWorker:
    """Computes the gradients of chunks in this process. It has its own copy of the model, in training mode.

    l is the mean loss over the b samples of the chunk. u and u' are the model's float buffers before and after the forward pass. Then

        gradient = [ b * dl/dparams | b * (u - u') ]

    The sum over several chunks, divided by the number of samples, is the mean over samples. Every chunk starts with the same buffers, those
    of the last `load`. So BatchNorm's running statistics make ONE update per round, as with a single large batch, and not one per chunk: u
    + momentum * (mean of the chunks' statistics - u).

    Memory: 2 d floats for the model and its gradient, and d_buffers for u. On an accelerator, the CPU also needs d floats.

    Args:
        order: The order in which the peer uses its samples. If it is given, the worker processes of a DataLoader may read samples in
            advance.
    """

    def __init__(self, task: Task, model: FlatModel, dataset: Dataset[Any], order: SampleStream | None = None) -> None:
        self._task = task
        self._read = batch_reader(dataset, task.loader, order)
        self.use(model)

    def use(self, model: FlatModel) -> None:
        """Compute the following gradients with this model, on its device."""
        self._model = model
        self._module = model.module.train()
        self.integers = model.integers
        self._buffers = model.buffers.clone()
        self._device = model.vector.device

    @property
    def dim(self) -> int:
        return self._model.layout.dim

    def load(self, params: Tensor) -> None:
        """Copy these parameters and buffers [d] into the model. The following gradients are computed with them."""
        self._model.vector.copy_(params)
        self._buffers.copy_(self._model.buffers)

    def close(self) -> None:
        """Do nothing. `GradientProcess` has a method with the same name that ends its process."""

    def compute(self, indices: Indices, seed: int = 0, position: int = 0) -> Chunk:
        """Compute the gradient of the samples with these indices [b]. Exceptions from the task propagate.

        Args:
            seed: The seed for the task's random numbers.
            position: The number of samples that the peer consumed before these.
        """
        chunk = self.compute_on_device(indices, seed, position)
        return chunk._replace(gradient=chunk.gradient.cpu())

    def compute_on_device(self, indices: Indices, seed: int = 0, position: int = 0) -> Chunk:
        """Do the same as `compute`, but leave the gradient on the device of the model."""
        with selected(self._device), nullcontext() if self._task.repeatable else seeded(seed, self._device):
            return self._compute(indices, position)

    def _compute(self, indices: Indices, position: int) -> Chunk:
        model, num_samples = self._model, len(indices)
        gradient = model.gradient.zero_()
        batch = self._read(indices, position).to(self._device)
        loss = self._task.loss(batch.outputs(self._module), batch.targets)
        # `loss.backward(torch.tensor(num_samples))` has the same result, but it imports sympy, which takes each process a second.
        (loss * num_samples).backward()  # type: ignore[no-untyped-call]
        if model.layout.num_buffers:
            change = torch.sub(self._buffers, model.buffers, out=gradient[model.layout.num_params :])
            change.mul_(num_samples)
            model.buffers.copy_(self._buffers)
        loss_sum = loss.item() * num_samples
        # If any element is infinite or NaN, the sum is too. So one pass over the gradient is enough, without an array of d booleans.
        finite = math.isfinite(loss_sum) and math.isfinite(gradient.sum().item())
        return Chunk(gradient, num_samples, loss_sum, finite)
