"""Computes the loss and the accuracy of a model.

A large data set is evaluated on a random subset of its samples. This subset is the same in all evaluations of a run and on every host. So
all losses are comparable.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from grapevine.system.torch_internals import tree_leaves, tree_map_only
from grapevine.training.data import Indices, generator, permutation
from grapevine.training.devices import is_out_of_memory, selected
from grapevine.training.flat import FlatModel
from grapevine.training.reading import batch_reader, first_samples
from grapevine.training.task import Task, build_model, num_samples

#: The largest default batch size. It is small, because an evaluation can be cancelled only between two batches.
BATCH = 128
CPU = torch.device("cpu")


class Cancelled(Exception):
    """An evaluation has ended early, because its caller has cancelled it."""


@dataclass(frozen=True, slots=True)
class EvaluationResult:
    """The result of an evaluation on the test set.

    Attributes:
        accuracy: From 0 to 1, or None if the task defines none.
        metrics: The task's additional metrics by name, from `Task.evaluate`.
    """

    loss: float
    accuracy: float | None
    metrics: Mapping[str, float]


def _never() -> bool:
    return False


class Evaluator:
    """Computes the loss and the accuracy of models. A model is given as the vector [d] of its parameters and float buffers.

    The evaluator copies the vector into a model of its own, in evaluation mode. Only one thread may use it at a time.

    In all methods, `cancelled` is a function that is called after each batch. If it returns True, the method raises Cancelled.

    Args:
        max_samples: How many samples of the training set, and of the test set, are used at most. They are chosen at random. 0 means all.
        device: Where the model and the loss are computed. `Task.accuracy` and `Task.evaluate` always get tensors of the CPU.
        batch_size: The batch size of the training. Only `Task.eval_batch_size` makes evaluations use a larger one.
    """

    def __init__(
        self, task: Task, seed: int, max_samples: int = 0, device: torch.device = CPU, batch_size: int = BATCH
    ) -> None:
        self._batch_size = task.eval_batch_size or min(batch_size, BATCH)
        self._task = task
        self._device = device
        self._model = FlatModel(build_model(task, seed).to(device))
        self._module = self._model.module.eval()
        self._seed = seed
        self._max_samples = max_samples
        self.num_batches = 0  # shows another thread that an evaluation makes progress

    @cached_property
    def _on_cpu(self) -> FlatModel:
        return self._model if self._device == CPU else FlatModel(build_model(self._task, self._seed).eval())

    @cached_property
    def _train(self) -> _Samples:
        return _Samples(self._task, self._task.train_data(), "evaluate-train", self._seed, self._max_samples)

    @cached_property
    def _test(self) -> _Samples:
        return _Samples(self._task, self._task.test_data(), "evaluate-test", self._seed, self._max_samples)

    @property
    def sizes(self) -> dict[str, int]:
        """The sizes of the datasets and of their evaluated subsets, keyed by their names in the report."""
        return {
            "train_samples": self._train.available,
            "test_samples": self._test.available,
            "evaluated_train_samples": len(self._train.indices),
            "evaluated_test_samples": len(self._test.indices),
        }

    @torch.no_grad()
    def warm_up(self) -> None:
        """Evaluate one batch and ignore the result, because the first call of each torch function is slow."""
        next(self._outputs(self._model.vector, self._train, _never))

    @torch.no_grad()
    def loss(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> float:
        """Return the mean loss of the model `vector` [d] on the samples of the training set."""
        mean = _MeanLoss()
        for loss, outputs, _, size in self._outputs(vector, self._train, cancelled):
            mean.add(loss, outputs, size)
        return mean.value

    def untrained_loss(self, cancelled: Callable[[], bool] = _never) -> float:
        """Return `loss` for the model with which a new run begins."""
        return self.loss(FlatModel(build_model(self._task, self._seed)).vector, cancelled)

    @torch.no_grad()
    def accuracy(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> float | None:
        """Return the mean accuracy of the model `vector` [d] on the samples of the test set; None if the task defines none."""
        total = 0.0
        for _, outputs, targets, size in self._outputs(vector, self._test, cancelled):
            accuracy = self._accuracy(outputs, targets)
            if accuracy is None:
                return None
            total += accuracy * size
        return total / len(self._test.indices)

    @torch.no_grad()
    def metrics(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> dict[str, float]:
        """Return the additional metrics that the task defines (`Task.evaluate`), by name, for the model `vector` [d]."""
        if type(self._task).evaluate is Task.evaluate:
            return {}
        self._on_cpu.load(vector)
        return {str(name): float(value) for name, value in self._task.evaluate(self._on_cpu.module).items()}

    @torch.no_grad()
    def evaluate(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> EvaluationResult:
        """Return the loss and the accuracy of the model `vector` [d] on the test set, and the task's own metrics."""
        loss, accuracy = _MeanLoss(), 0.0
        for mean, outputs, targets, size in self._outputs(vector, self._test, cancelled):
            loss.add(mean, outputs, size)
            right = self._accuracy(outputs, targets)
            accuracy += math.nan if right is None else right * size
        samples = len(self._test.indices)
        return EvaluationResult(loss.value, None if math.isnan(accuracy) else accuracy / samples, self.metrics(vector))

    def _accuracy(self, outputs: Any, targets: Any) -> float | None:
        if self._device != CPU:
            outputs, targets = tree_map_only(Tensor, Tensor.cpu, (outputs, targets))
        return self._task.accuracy(outputs, targets)

    def _outputs(
        self, vector: Tensor, samples: _Samples, cancelled: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Any, Any, int]]:
        """Compute the outputs of the model `vector` [d] for these samples. Yield (loss, outputs, targets, size) for each batch."""
        self._model.load(vector)
        start = 0
        while len(indices := samples.indices[start : start + self._batch_size]):
            if len(samples.indices) - start - len(indices) == 1 and len(indices) > 2:
                indices = indices[:-1]  # a last batch of one sample would break code that calls `squeeze()`
            with selected(self._device):
                try:
                    batch = samples.read(indices, 0).to(self._device)
                    yield *self._task.loss_and_outputs(self._module, batch), batch.targets, len(indices)
                    start += len(indices)
                except Exception as error:  # the training may fit only because it splits its batches
                    if len(indices) == 1 or not is_out_of_memory(error):
                        raise
                    self._batch_size = len(indices) // 2
            self.num_batches += 1
            if cancelled():
                raise Cancelled


class _MeanLoss:
    """The mean of the batches' losses. Like the training, it skips a batch without labels, whose loss is 0 / 0."""

    def __init__(self) -> None:
        self._total, self._samples = 0.0, 0

    def add(self, loss: Tensor, outputs: Any, size: int) -> None:
        if math.isnan(value := loss.item()):
            predictions = [each for each in tree_leaves(outputs) if isinstance(each, Tensor) and each.dim()]
            if all(each.isfinite().all() for each in predictions):
                return
        self._total += value * size
        self._samples += size

    @property
    def value(self) -> float:
        return self._total / self._samples if self._samples else math.nan


class _Samples:
    """The evaluation subset of a dataset: all samples, or `most` random ones. For an iterable dataset, it is the first samples."""

    def __init__(self, task: Task, dataset: Dataset[Any], purpose: str, seed: int, most: int) -> None:
        dataset = first_samples(dataset, most)
        self.available = num_samples(dataset)
        self.read = batch_reader(dataset, task.loader)
        self.indices: Indices = np.arange(self.available, dtype=np.int64)
        if 0 < most < self.available:
            self.indices = np.sort(permutation(generator(seed, purpose), self.available)[:most])
