"""Computes the loss and the accuracy of a model.

A large data set is evaluated on a random subset of its samples. This subset is the same in all evaluations of a run and on every host. So
all losses are comparable.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset

from grapevine.system.torch_internals import tree_leaves, tree_map_only
from grapevine.training.data import Indices, generator, permutation
from grapevine.training.devices import CPU, is_out_of_memory, selected
from grapevine.training.reading import batch_reader, first_samples
from grapevine.training.replica import Replica
from grapevine.training.rollback import SMALL
from grapevine.training.task import Task, hook, num_samples, overrides

#: The largest default batch size. It is small, because an evaluation can be cancelled only between two batches.
BATCH = 128
#: After this time, an evaluation lets the training of its peer take a step, so that the neighbours do not time out.
TURN_SECONDS = 0.5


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


class Evaluates(Protocol):
    """The methods of an `Evaluator` that a report needs. `grapevine up` calls them in the process of a peer."""

    @property
    def sizes(self) -> Mapping[str, int | None]: ...

    def loss(self, vector: Tensor, cancelled: Callable[[], bool], /) -> float: ...

    def untrained_loss(self, cancelled: Callable[[], bool], /) -> float: ...

    def accuracy(self, vector: Tensor, cancelled: Callable[[], bool], /) -> float | None: ...

    def metrics(self, vector: Tensor, cancelled: Callable[[], bool], /) -> Mapping[str, float]: ...


class Evaluator:
    """Computes the loss and the accuracy of models. A model is given as the vector [d] of its parameters and float buffers.

    The evaluator borrows the replica's module, so the training of this peer waits. It leaves no trace, except for what `Task.evaluate`
    stores in the task. `Task.accuracy` and `Task.evaluate` always get tensors of the CPU. Only one thread may use it at a time.

    In all methods, `cancelled` is a function that is called after each batch. If it returns True, the method raises Cancelled.

    Args:
        max_samples: How many samples of the training set, and of the test set, are used at most. They are chosen at random. 0 means all.
        batch_size: The batch size of the training. Only `Task.eval_batch_size` makes evaluations use a larger one.
    """

    def __init__(self, replica: Replica, max_samples: int = 0, batch_size: int = BATCH) -> None:
        size: object = replica.task.eval_batch_size  # an older task may use this name for something else
        self._batch_size = size if isinstance(size, int) and size > 0 else min(batch_size, BATCH)
        self._replica, self._task, self._seed = replica, replica.task, replica.seed
        self._device = replica.model.vector.device
        self._loss_and_outputs = hook(self._task, "loss_and_outputs")
        self._max_samples = max_samples
        self.held_seconds = 0.0  # how long it has kept the module from the training
        self.num_batches = 0  # shows another thread that an evaluation makes progress

    @cached_property
    def _train(self) -> _Samples:
        data = self._replica.train_data
        if isinstance(data, IterableDataset):  # a copy might share an open file with the stream of the training
            data = self._replica.reload_train_data()
        return _Samples(self._task, data, "evaluate-train", self._seed, self._max_samples)

    @cached_property
    def _test(self) -> _Samples:
        return _Samples(self._task, self._replica.test_data, "evaluate-test", self._seed, self._max_samples)

    @property
    def sizes(self) -> dict[str, int]:
        """The sizes of the datasets and of their evaluated subsets, keyed by their names in the report."""
        return {
            "train_samples": self._train.available,
            "test_samples": self._test.available,
            "evaluated_train_samples": len(self._train.indices),
            "evaluated_test_samples": len(self._test.indices),
        }

    def loss(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> float:
        """Return the mean loss of the model `vector` [d] on the samples of the training set."""
        return self._measure(vector, lambda: self._train, cancelled, with_accuracy=False)[0]

    def untrained_loss(self, cancelled: Callable[[], bool] = _never) -> float:
        """Return `loss` for the model with which a new run begins. This is slow, because it builds another replica."""
        untrained = self._replica.untrained()
        return Evaluator(untrained, self._max_samples, self._batch_size).loss(untrained.model.vector, cancelled)

    def accuracy(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> float | None:
        """Return the mean accuracy of the model `vector` [d] on the samples of the test set; None if the task defines none."""
        return self._measure(vector, lambda: self._test, cancelled, with_loss=False)[1]

    @torch.no_grad()
    def metrics(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> dict[str, float]:
        """Return the additional metrics that the task defines (`Task.evaluate`), by name, for the model `vector` [d]."""
        if not overrides(self._task, "evaluate"):
            return {}
        # It may merge an adapter into frozen weights.
        watches = any(each.numel() > SMALL for each in self._replica.model.other_tensors().values())
        with self._turn(cancelled), self._replica.lend(vector, on_cpu=True, watches=watches, keeps_task=True):
            self._replica.module.eval()
            return {str(name): float(value) for name, value in self._task.evaluate(self._replica.module).items()}

    def evaluate(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> EvaluationResult:
        """Return the loss and the accuracy of the model `vector` [d] on the test set, and the task's own metrics."""
        return EvaluationResult(*self._measure(vector, lambda: self._test, cancelled), self.metrics(vector, cancelled))

    @contextmanager
    def _turn(self, cancelled: Callable[[], bool]) -> Iterator[None]:
        if not (lock := self._replica.model.lock).acquire(cancelled=cancelled):
            raise Cancelled
        began = time.monotonic()
        try:
            yield
        finally:
            self.held_seconds += time.monotonic() - began
            lock.release()

    @torch.no_grad()
    def _measure(
        self,
        vector: Tensor,
        subset: Callable[[], _Samples],
        cancelled: Callable[[], bool],
        *,
        with_loss: bool = True,
        with_accuracy: bool = True,
    ) -> tuple[float, float | None]:
        """Return the mean loss and the mean accuracy of the model `vector` [d]."""
        model, loss, right, start = self._replica.model, _MeanLoss(), 0.0, 0
        while True:
            with self._turn(cancelled), self._replica.lend(vector), selected(self._device):
                model.module.eval()
                samples, until = subset(), time.monotonic() + TURN_SECONDS
                while start < len(samples.indices) and (with_loss or with_accuracy):
                    mean, outputs, targets, size = self._next_batch(samples, start)
                    loss.add(mean, outputs, size)
                    accuracy = self._accuracy(outputs, targets) if with_accuracy else None
                    with_accuracy, right, start = accuracy is not None, right + size * (accuracy or 0.0), start + size
                    self.num_batches += 1
                    if cancelled():
                        raise Cancelled
                    if time.monotonic() > until and (model.lock.is_awaited or model.step_lock.is_awaited):
                        break
                else:
                    return loss.value, right / start if with_accuracy else None

    def _accuracy(self, outputs: Any, targets: Any) -> float | None:
        if self._device != CPU:
            outputs, targets = tree_map_only(Tensor, Tensor.cpu, (outputs, targets))
        return self._task.accuracy(outputs, targets)

    def _next_batch(self, samples: _Samples, start: int) -> tuple[Tensor, Any, Any, int]:
        """Return (loss, outputs, targets, size) for the batch that begins at this sample."""
        while True:
            indices = samples.indices[start : start + self._batch_size]
            if len(samples.indices) - start - len(indices) == 1 and len(indices) > 2:
                indices = indices[:-1]  # a last batch of one sample would break code that calls `squeeze()`
            try:
                batch = samples.read(indices, 0).to(self._device)
                loss, outputs = self._loss_and_outputs(self._replica.module, batch)
                return loss, outputs, batch.targets, len(indices)
            except Exception as error:  # the training may fit only because it splits its batches
                if len(indices) == 1 or not is_out_of_memory(error):
                    raise
                self._batch_size = len(indices) // 2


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
