"""Emulates the faulty peers of a scenario, which compute wrong gradients but follow the protocol."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from grapevine.options.scenario import Fault
from grapevine.system.exit_codes import ConfigError
from grapevine.training.chunks.chunk import Chunk, LocalGradientWorker
from grapevine.training.data.sampling import Indices
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import Batch, Task


class FaultyGradientWorker(LocalGradientWorker):
    """Computes the gradients of one faulty peer. The constructor raises ConfigError if a fault can't apply to the task's samples.

    Args:
        now: Returns the virtual time.
    """

    def __init__(
        self, task: Task, model: FlatModel, dataset: Dataset[Any], faults: Sequence[Fault], now: Callable[[], float]
    ) -> None:
        super().__init__(task, model, dataset)
        self._faults, self._now = faults, now
        self._read_intact, self._read = self._read, self._read_faulty
        batch = self._read_intact(np.arange(1), 0)
        inputs = batch.arguments.values() if isinstance(batch.arguments, Mapping) else batch.arguments
        if any(fault.input_scale != 1 for fault in faults) and not any(map(_is_float, inputs)):
            raise ConfigError("--scenario: input_scale needs a task with floating-point inputs; use gradient_scale")
        self._num_classes = self._count_classes(batch) if any(fault.wrong_labels for fault in faults) else 0

    def compute(self, indices: Indices, seed: int = 0, position: int = 0, **options: Any) -> Chunk:
        chunk = super().compute(indices, seed, position, **options)
        for fault in self._active():
            chunk.gradient[: self._model.layout.num_params].mul_(fault.gradient_scale)
        return chunk._replace(finite=chunk.finite and bool(chunk.gradient.sum().isfinite()))

    def _active(self) -> list[Fault]:
        now = self._now()
        return [fault for fault in self._faults if fault.at <= now < fault.until]

    def _read_faulty(self, indices: Indices, position: int) -> Batch:
        arguments, targets = self._read_intact(indices, position)
        for fault in self._active():
            arguments = _scaled(arguments, fault.input_scale)
            if fault.wrong_labels:
                targets = (targets + 1) % self._num_classes
        return Batch(arguments, targets)

    def _count_classes(self, batch: Batch) -> int:
        with self._model.trial(self._task), torch.no_grad():
            self._model.show(self._model.read_vector(torch.empty(self.dim, dtype=torch.float32, device="cpu")))
            _, outputs = self._loss_and_outputs(self._module.eval(), batch)
        if Task.accuracy(self._task, outputs, batch.targets) is None:
            raise ConfigError("--scenario: wrong_labels needs a task with one class per sample; use gradient_scale")
        return int(outputs.shape[1])


def _is_float(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point()


def _scaled(arguments: tuple[Any, ...] | Mapping[str, Any], factor: float) -> tuple[Any, ...] | Mapping[str, Any]:
    if isinstance(arguments, Mapping):
        return dict(zip(arguments, _scaled(tuple(arguments.values()), factor), strict=True))
    return tuple(value * factor if _is_float(value) else value for value in arguments)
