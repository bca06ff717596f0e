"""Computes the loss and the accuracy of a model.

A large data set is evaluated on a random subset of its samples. This subset is the same in all evaluations of a run and on every host. So
all losses are comparable.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.data import Dataset, IterableDataset, Subset

from grapevine.system.logs import event
from grapevine.system.torch_internals import ORIGINAL_MODULE
from grapevine.training.data.reading import EVALUATED_SAMPLES, batch_reader, first_samples
from grapevine.training.data.sampling import Indices, generator, permutation
from grapevine.training.devices import CPU, is_accelerator, is_out_of_memory, selected
from grapevine.training.host_calls import accepting_host_inputs
from grapevine.training.lost_changes import NUM_SAMPLES, EvaluateWatch, LostChange
from grapevine.training.model.replica import Replica
from grapevine.training.model.rollback import SMALL, Rollback
from grapevine.training.moving import moved, tensors_of
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.task import Batch, Task, TaskError, num_samples, overrides

#: The largest default batch size. It is small, because an evaluation can be cancelled only between two batches.
BATCH = 128
#: After this time, an evaluation lets the training of its peer take a step, so that the neighbours do not time out.
TURN_SECONDS = 0.5
#: The duration of an evaluation is estimated from at least this many batches.
TIMED_BATCHES = 3

log = logging.getLogger("grapevine.evaluation")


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

    def values(self) -> dict[str, float]:
        """Return all of them by name, as `Validation.values` does."""
        common = {"loss": self.loss} | ({} if self.accuracy is None else {"accuracy": self.accuracy})
        return {**common, **self.metrics, **common}


def _never() -> bool:
    return False


class Evaluates(Protocol):
    """The methods of an `Evaluator` that a report needs."""

    @property
    def sizes(self) -> Mapping[str, int | None]: ...

    def loss(self, vector: Tensor, cancelled: Callable[[], bool], /) -> float: ...

    def untrained_loss(self, cancelled: Callable[[], bool], /) -> float: ...

    def test(self, vector: Tensor, cancelled: Callable[[], bool], /) -> tuple[float, float | None]: ...

    def metrics(self, vector: Tensor, cancelled: Callable[[], bool], /) -> Mapping[str, float]: ...


class Evaluator:
    """Computes the loss and the accuracy of models. A model is given as the vector [d] of its parameters and float buffers.

    The evaluator borrows the replica's module, so the training of this peer waits. It leaves no trace, except for what `Task.evaluate`
    stores in the task. Forward passes run on the replica's device, and a task's own `accuracy` gets tensors of the CPU. Only one thread
    may use the evaluator at a time.

    In all methods, `cancelled` is a function that is called after each batch. If it returns True, the method raises Cancelled.

    Args:
        max_samples: How many samples of the training set, and of the test set, are used at most. They are chosen at random. 0 means all.
        batch_size: The batch size of the training. Only `Task.eval_batch_size` makes evaluations use a larger one.
    """

    def __init__(self, replica: Replica, max_samples: int = 0, batch_size: int = BATCH) -> None:
        self._batch_size = int(replica.task.eval_batch_size or min(batch_size, BATCH))
        self._replica, self._task, self._seed = replica, replica.task, replica.seed
        self._device = replica.device
        self._loss_and_outputs = self._task.loss_and_outputs
        self._max_samples, self._may_interrupt = max_samples, False
        self.held_seconds = 0.0  # how long it has kept the module from the training
        self.num_batches = 0  # shows another thread that an evaluation makes progress
        self._sample_seconds = math.inf  # in the fastest batch so far

    @cached_property
    def _train(self) -> _Samples:
        data = self._replica.train_data
        if isinstance(data, IterableDataset):  # a copy might share an open file with the stream of the training
            data = self._replica.reload_train_data()
        if (sampler := self._replica.sampler) is not None:  # it may hold samples out
            data = Subset(data, np.unique(sampler.epoch(0)).tolist())
        return _Samples(self._task, data, "evaluate-train", self._seed, self._max_samples)

    @cached_property
    def _test(self) -> _Samples:
        return _Samples(self._task, self._replica.test_data, "evaluate-test", self._seed, self._max_samples)

    @property
    def sizes(self) -> dict[str, int | None]:
        """The sizes of the datasets and of their evaluated subsets, keyed by their names in the report. None: a longer stream."""
        return {
            "train_samples": self._train.available,
            "test_samples": self._test.available,
            "evaluated_train_samples": len(self._train.indices),
            "evaluated_test_samples": len(self._test.indices),
        }

    @property
    def loss_seconds(self) -> float:
        """How long `loss` takes at the speed of the fastest batch so far, or 0 during the first batches, which are slower."""
        return self._sample_seconds * len(self._train.indices) if self.num_batches >= TIMED_BATCHES else 0.0

    def loss(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> float:
        """Return the mean loss of the model `vector` [d] on the samples of the training set."""
        return self._measure(vector, lambda: self._train, cancelled, with_accuracy=False)[0]

    def untrained_loss(self, cancelled: Callable[[], bool] = _never) -> float:
        """Return `loss` for the model with which a new run begins. This is slow, because it builds another replica."""
        with self._turn(cancelled), preserved_generators(), seeded(0, self._device):
            return self._untrained_loss(cancelled, uses_own_task=False)

    def untrained_loss_now(self, cancelled: Callable[[], bool] = _never) -> float:
        """Like `untrained_loss`, but the task and the layers keep the attributes that the training has given them."""
        with self._turn(cancelled), preserved_generators(), seeded(0, self._device):
            return self._untrained_loss(cancelled, uses_own_task=True)

    def _untrained_loss(self, cancelled: Callable[[], bool], *, uses_own_task: bool) -> float:
        replica = self._replica
        try:
            with self._turn(cancelled):  # `model()` may use the device
                other = replica.untrained()
        except TaskError as error:
            if error.__cause__ is None or not is_out_of_memory(error.__cause__):
                raise
            return math.nan
        vector = other.model.read_vector(torch.empty(other.model.layout.dim, dtype=torch.float32, device="cpu"))
        if not (is_accelerator(self._device) or uses_own_task):
            return Evaluator(other, self._max_samples, self._batch_size).loss(vector, cancelled)

        @contextmanager
        def lend(vector: Tensor) -> Iterator[None]:  # the device may have no room for a second module
            with replica.lend(vector):
                initial, live = (each.model.other_tensors() | _integers(each) for each in (other, replica))
                for name in initial.keys() & {*replica.local_state.changed_entries(), *replica.model.integers}:
                    live[name].data = initial[name].to(self._device)
                yield

        return self._measure(vector, lambda: self._train, cancelled, with_accuracy=False, lend=lend)[0]

    def test(self, vector: Tensor, cancelled: Callable[[], bool] = _never) -> tuple[float, float | None]:
        """Return the mean loss and the mean accuracy of the model `vector` [d] on the samples of the test set."""
        return self._measure(vector, lambda: self._test, cancelled)

    @torch.no_grad()
    def metrics(
        self, vector: Tensor, cancelled: Callable[[], bool] = _never, *, may_interrupt: bool = False
    ) -> dict[str, float]:
        """Return the additional metrics that the task defines (`Task.evaluate`), by name, for the model `vector` [d]."""
        self._may_interrupt = may_interrupt
        if not overrides(self._task, "evaluate"):
            return {}
        if not is_accelerator(self._device) or self._replica.evaluates_on_cpu:
            return self._metrics(vector, cancelled, on_cpu=True)
        try:
            return self._metrics(vector, cancelled, on_cpu=False)
        except Cancelled, LostChange:
            raise
        except (
            Exception
        ) as error:  # the CPU's turn comes after the handler, whose traceback keeps the activations alive
            reason, is_lasting = _describe(error), not is_out_of_memory(error)
        try:
            metrics = self._metrics(vector, cancelled, on_cpu=True)
        except Exception as error:
            if isinstance(error, Cancelled | LostChange) or _describe(error) == reason:
                raise
            raise TaskError(
                f"evaluate() fails on {self._device} ({reason}) and on the CPU ({_describe(error)})."
            ) from error
        self._replica.evaluates_on_cpu = is_lasting
        message = "evaluate() of the task runs on the CPU, which is slower, because it fails on %s: %s"
        log.warning(message, self._device, reason, extra=event("evaluates-on-cpu", reason=reason))
        return metrics

    def _metrics(self, vector: Tensor, cancelled: Callable[[], bool], *, on_cpu: bool) -> dict[str, float]:
        with self._turn(cancelled), self._replica.model.step_lock:
            watch = None if self._replica.is_trained else EvaluateWatch(self._replica)
            metrics = self._call_evaluate(vector, cancelled, watch, on_cpu=on_cpu)
            if watch is not None:
                watch.check(vector, self._few_samples)
            return metrics

    def _few_samples(self) -> Batch:
        samples = _Samples(self._task, self._replica.test_data, "evaluate-test", self._seed, NUM_SAMPLES)
        return samples.read(samples.indices, 0)

    def _call_evaluate(
        self, vector: Tensor, cancelled: Callable[[], bool], watch: EvaluateWatch | None, *, on_cpu: bool
    ) -> dict[str, float]:
        replica, module = self._replica, self._replica.module
        with selected(self._device), ExitStack() as stack:
            # It may merge an adapter into frozen weights.
            watches = any(each.numel() > SMALL for each in replica.model.other_tensors().values())
            stack.enter_context(replica.lend(vector, on_cpu=on_cpu, watches=watches, keeps_task=True))
            module.eval()
            if not on_cpu or self._may_interrupt:
                stack.enter_context(
                    _undone_on_error([self._task, replica.model.registry.objects], replica.model.shared)
                )
            if not on_cpu:
                stack.enter_context(accepting_host_inputs(module, self._device))
            # torch warns about a global hook in a compiled module.
            if self._may_interrupt and not any(hasattr(each, ORIGINAL_MODULE) for each in module.modules()):
                stack.enter_context(_interruptible(cancelled))
            if watch is not None:
                watch.begin()
            metrics = scalars_of(self._task.evaluate(module))
            if watch is not None:
                watch.end()
            return metrics

    def evaluate(
        self, vector: Tensor, cancelled: Callable[[], bool] = _never, *, may_interrupt: bool = False
    ) -> EvaluationResult:
        """Return the loss and the accuracy of the model `vector` [d] on the test set, and the task's own metrics.

        Args:
            may_interrupt: Whether `cancelled` also ends `Task.evaluate`, at its next call of a layer. Its changes are then undone.
        """
        loss, accuracy = self.test(vector, cancelled)
        return EvaluationResult(loss, accuracy, self.metrics(vector, cancelled, may_interrupt=may_interrupt))

    @contextmanager
    def exclusive(self, cancelled: Callable[[], bool]) -> Iterator[None]:
        """Keep the training away from the module and the task for a whole `with` block."""
        model = self._replica.model
        if not model.lock.acquire(cancelled=cancelled):
            raise Cancelled
        try:
            with model.step_lock:
                yield
        finally:
            model.lock.release()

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
        with_accuracy: bool = True,
        lend: Callable[[Tensor], AbstractContextManager[None]] | None = None,
    ) -> tuple[float, float | None]:
        """Return the mean loss and the mean accuracy of the model `vector` [d]."""
        model, loss, num_labelled, right, start = self._replica.model, 0.0, 0, 0.0, 0
        while True:
            with self._turn(cancelled), selected(self._device), ExitStack() as stack:
                began = time.monotonic()
                stack.enter_context((lend or self._replica.lend)(vector))
                model.module.eval()
                copying, samples = time.monotonic() - began, subset()
                until = time.monotonic() + max(TURN_SECONDS, copying)  # a large model needs longer to be copied
                while start < len(samples.indices):
                    began = time.monotonic()
                    mean, accuracy, size = self._next_batch(samples, start, with_accuracy=with_accuracy)
                    self._sample_seconds = min(self._sample_seconds, (time.monotonic() - began) / size)
                    if mean is not None:  # like the training, skip a batch without labels
                        loss, num_labelled = loss + mean * size, num_labelled + size
                    with_accuracy, right, start = accuracy is not None, right + size * (accuracy or 0.0), start + size
                    self.num_batches += 1
                    if cancelled():
                        raise Cancelled
                    if time.monotonic() > until and (model.lock.is_awaited or model.step_lock.is_awaited):
                        break
                else:
                    return loss / num_labelled if num_labelled else math.nan, right / start if with_accuracy else None

    def _accuracy(self, outputs: Any, targets: Any) -> float | None:
        if is_accelerator(self._device) and overrides(self._task, "accuracy"):
            outputs, targets = moved((outputs, targets), CPU)
        return self._task.accuracy(outputs, targets)

    def _next_batch(
        self, samples: _Samples, start: int, *, with_accuracy: bool
    ) -> tuple[float | None, float | None, int]:
        """Return (loss, accuracy, size) for the batch that begins at this sample."""
        while True:
            indices = samples.indices[start : start + self._batch_size]
            if len(samples.indices) - start - len(indices) == 1 and len(indices) > 2:
                indices = indices[:-1]  # a last batch of one sample would break code that calls `squeeze()`
            try:
                return *self._batch(samples.read(indices, 0).to(self._device), with_accuracy=with_accuracy), len(
                    indices
                )
            except Exception as error:  # the training may fit only because it splits its batches
                if len(indices) == 1 or not is_out_of_memory(error):
                    raise
                self._batch_size = len(indices) // 2

    def _batch(self, batch: Batch, *, with_accuracy: bool) -> tuple[float | None, float | None]:
        """Return the loss and the accuracy of a batch. The loss is None if it is 0 / 0, because the batch has no labels."""
        loss, outputs = self._loss_and_outputs(self._replica.module, batch)
        mean = loss.item()
        accuracy = self._accuracy(outputs, batch.targets) if with_accuracy else None
        if math.isnan(mean) and all(each.isfinite().all() for each in tensors_of(outputs) if each.dim()):
            return None, accuracy
        return mean, accuracy


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split()).rstrip('.')}"


def scalars_of(metrics: object) -> dict[str, float]:
    """Return the result of `Task.evaluate` as numbers by name. Several values, as for each class, become NAME/0, NAME/1 and so on."""

    def scalars(name: str, value: Any) -> Iterator[tuple[str, float]]:
        if isinstance(value, Tensor | np.ndarray):
            value = value.item() if math.prod(value.shape) == 1 else value.tolist()
        if isinstance(value, Mapping | list | tuple):
            for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
                yield from scalars(f"{name}/{key}", each)
            return
        try:
            yield name, float(value)
        except TypeError, ValueError:
            raise TaskError(f"evaluate() returns a {type(value).__name__} for {name!r}; return a number.") from None

    if not callable(items := getattr(metrics, "items", None)):
        raise TaskError(f"evaluate() returns a {type(metrics).__name__}; return a dict of numbers by name.")
    return dict(each for name, value in items() for each in scalars(str(name), value))


@contextmanager
def _interruptible(cancelled: Callable[[], bool]) -> Iterator[None]:
    """Let each call of a module on this thread raise Cancelled. The hook is global, so that no copy of a module keeps it."""
    thread = threading.get_ident()

    def check(module: object, arguments: object) -> None:
        if not torch.compiler.is_compiling() and threading.get_ident() == thread and cancelled():
            raise Cancelled

    with register_module_forward_pre_hook(check):
        yield


def _integers(replica: Replica) -> dict[str, Tensor]:
    return {name: replica.module.get_buffer(name) for name in replica.model.integers}


@contextmanager
def _undone_on_error(roots: list[object], shared: Collection[int]) -> Iterator[None]:
    before = Rollback(roots, shared=shared)
    try:
        yield
    except Exception:
        before.restore()
        raise


class _Samples:
    """The evaluation subset of a dataset: all samples, or `most` random ones. For an iterable dataset, it is the first samples."""

    def __init__(self, task: Task, dataset: Dataset[Any], purpose: str, seed: int, most: int) -> None:
        is_stream, dataset = isinstance(dataset, IterableDataset), first_samples(dataset, most)
        size = num_samples(dataset)
        self.available = None if is_stream and size == (most or EVALUATED_SAMPLES) else size
        self.read = batch_reader(dataset, task.loader)
        self.indices: Indices = np.arange(size, dtype=np.int64)
        if 0 < most < size:
            self.indices = np.sort(permutation(generator(seed, purpose), size)[:most])
