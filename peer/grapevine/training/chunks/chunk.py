"""Computes the gradient of a micro-batch (chunk) at given parameters.

The trainer calls `LocalGradientWorker` in its thread or in a separate process (grapevine/training/chunks/gradient_process.py). The
simulator calls it too."""

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from grapevine.channel.gradient_worker import CheckSplit, SplitChecked
from grapevine.system.logs import event
from grapevine.training.chunks.counting import Factors, LossCounter
from grapevine.training.chunks.split_check import SplitCheck, has_tiny_parts, may_have_queue, quick_check
from grapevine.training.data.map_epochs import MapEpochs
from grapevine.training.data.reading import batch_reader, first_samples, own_data, some_samples
from grapevine.training.data.sampling import Indices, SampleStream
from grapevine.training.devices import current_stream, is_out_of_memory, selected
from grapevine.training.loss_scale import LossScale
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.pruning import PruningMasks
from grapevine.training.model.rollback import Rollback
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.task import Batch, Task, TaskError, num_samples
from grapevine.training.torch_internals import next_node_number
from grapevine.training.usage import Marks
from grapevine.training.vector_pool import VectorPool

#: A gradient with at least this many elements is moved to the vector during the backward pass, which frees its memory early.
LARGE: Final = 1 << 14

log = logging.getLogger("grapevine.peer")


class Chunk(NamedTuple):
    """The computed gradient of a chunk with b samples.

    Attributes:
        gradient: [d] The SUM of the samples' gradients, on the device of the pool or the model. For the float buffers, it contains minus
            b times their change. Only unused parameters are all zero (training/usage.py). The worker's next call may overwrite it.
        finite: Whether all gradients and losses are finite.
        keep: Hands `gradient` over to the caller, who later gives it back to the worker's pool. None if the worker has no pool.
        loss_count: The chunk's weight among others (gossip/core/loss_counts.py). If it is 0, the gradient is zero.
    """

    gradient: Tensor
    num_samples: int
    loss_sum: float
    finite: bool
    keep: Callable[[], Tensor] | None = None
    loss_count: float | None = None


class NoRoomForSecondGradient(Exception):
    """A pass has run out of memory beside the memory of another gradient."""


class LocalGradientWorker:
    """Computes the gradients of chunks in this process, with the working vector of a model.

    l is the mean loss over the b samples of the chunk. u and u' are the model's float buffers before and after the forward pass. Then

        gradient = [ b * dl/dparams | b * (u - u') ]

    The weighted sum over several chunks, divided by the number of samples, is their mean. Every chunk starts with the same buffers, those
    of the last `load`. So BatchNorm's running statistics make ONE update per round, as with a single large batch, and not one per chunk: u
    + momentum * (mean of the chunks' statistics - u).

    If a pass runs out of memory, this and all later passes are computed in smaller parts. `make_room` is called first if that would change
    the gradient, and otherwise only when a single sample does not fit.

    Args:
        order: The order in which the peer uses its samples. If it is given, the worker processes of a DataLoader may read samples in
            advance.
        pool: The memory of the results, on the model's device or on the host.
        keeps_loss: Whether a batch that does not fit into memory is an error if its parts have another loss, or are too small for
            BatchNorm.
        epochs: For a worker without `order`. Workers that share a dataset must share this too.

    Attributes:
        part_samples: A pass computes at most this many samples at a time.
        counter: Finds the count of each loss. `check_split` sets it.
    """

    def __init__(
        self,
        task: Task,
        model: FlatModel,
        dataset: Dataset[Any],
        order: SampleStream | None = None,
        *,
        pool: VectorPool | None = None,
        after_pass: Callable[[], None] = lambda: None,
        keeps_loss: bool = False,
        epochs: MapEpochs | None = None,
    ) -> None:
        self._task, self._dataset = task, dataset
        self._max_samples = math.inf  # of a part that is not known to run out of memory
        self._read = batch_reader(dataset, task.loader, order, epochs or MapEpochs.of(dataset, order))
        self._after_pass, self._keeps_loss = after_pass, keeps_loss
        self.part_samples = math.inf
        self.counter: LossCounter | None = None
        self._loss_count: float | None = None  # of the last attempt at a pass
        self._last_loss = 0.0  # the last finite one
        self._peer = 0  # of the last check
        self._order, self.pool, self._is_closed = order, pool, False
        self._gradient: Tensor | None = None  # taken from the pool, and not yet kept by a receiver
        self._deferred: Tensor | None = None  # the parameters of a `load` during an evaluation
        self._loss_and_outputs = task.loss_and_outputs
        self.use(model)

    def use(self, model: FlatModel) -> None:
        """Compute the following gradients with this model, on its device."""
        self._model = model
        self._module = model.module
        self._module.train()
        self._module.zero_grad()
        self.integers = model.integers
        self._buffers, self._masks = model.buffers.clone(), PruningMasks(model)
        self._loss_scale = LossScale(is_enabled=model.has_float16)
        self._device, self._marks = model.device, Marks(model.layout, model.device)
        self._backwards: dict[int, _Backward] = {}  # by the id of a gradient
        self._num_freed = 0  # of the pool's vectors, when `_backwards` was last cleared
        self._stream = current_stream(self._device)
        self._watched, self._checksums = model.watch_parameters()
        self._is_loaded = False  # since the last pass

    @property
    def dim(self) -> int:
        return self._model.layout.dim

    def load(self, params: Tensor) -> None:
        """Copy these parameters and buffers [d] for the following gradients. This overwrites the last gradient, unless it was kept.

        The caller holds the lock of `params`, so this must not wait for an evaluation. If one uses the module, the values wait in the
        memory of the next gradient.
        """
        if self._stream is not None:  # the caller may have selected another stream
            current_stream(self._device).wait_stream(self._stream)
        lock = self._model.lock
        if lock.acquire(0):
            try:
                self._load(params)
            finally:
                lock.release()
            return
        try:
            self._deferred = self._result_memory().copy_(params)
        except torch.OutOfMemoryError:
            self._deferred = params.to("cpu", copy=True)

    def _load(self, params: Tensor) -> None:
        self._model.load_vector(params)
        self._is_loaded, self._deferred = True, None
        self._buffers.copy_(self._model.buffers)

    def _result_memory(self) -> Tensor:
        """Return the vector [d] in which the next `Chunk` has its gradient."""
        if self.pool is None:
            return self._model.gradient
        if self._gradient is None:
            self._gradient = self.pool.take()
        if self._num_freed != self.pool.num_freed:
            self._num_freed, self._backwards = self.pool.num_freed, {}
        return self._gradient

    def _pass_memory(self) -> Tensor:
        """Return the vector [d] to which a backward pass writes."""
        is_beside_model = self.pool is None or self.pool.device.type == self._device.type
        return self._result_memory() if is_beside_model else self._model.gradient

    def free_gradient(self) -> None:
        """Free the vector of the last pass, unless it was kept."""
        if self.pool is not None:
            self.pool.give_back(self._gradient)
            self.pool.clear()
        self._gradient, self._backwards = None, {}

    def _keep(self) -> Tensor:
        gradient, self._gradient = self._result_memory(), None
        return gradient

    def close(self) -> None:
        """Make a pass that waits for the module raise an exception."""
        self._is_closed = True

    def start_loader(self, position: int) -> None:
        """Start the DataLoader's workers by reading at a position of the order. Only a process without threads can fork them."""
        assert self._order is not None
        self._order.seek(position)
        with self.trial():
            self._read(self._order.next(), position)

    def warm_up(self, data: Dataset[Any], size: int) -> None:
        """Compute the gradient of a dataset's first samples without a trace, because the first call of each torch function is slow."""
        with self.trial(), selected(self._device), seeded(0, self._device):
            data = first_samples(data, size)
            indices = np.arange(min(size, num_samples(data)))
            batch = batch_reader(data, self._task.loader)(indices, 0)
            self._backpropagate(batch.to(self._device), len(indices), self._loss_scale.attempts[0])

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """Wait until no evaluation or step uses the module, and keep it inside a `with` block."""
        model = self._model
        if not model.lock.acquire(cancelled=lambda: self._is_closed):
            raise InterruptedError("the training has ended")
        try:
            with model.registry.active():
                if self._deferred is not None:
                    self._load(self._deferred)
                model.run_deferred()
                if self._is_loaded:
                    self._is_loaded = False
                    model.derive_scales()
                    self._checksums.reset()
                yield
        finally:
            model.lock.release()

    @contextmanager
    def trial(self) -> Iterator[Rollback]:
        """Undo all changes of the passes in a `with` block."""
        integers = Rollback([self.integers], mutable={*map(id, self.integers.values())})
        with self._turn(), self._model.trial(self._task) as rollback, preserved_generators(), integers:
            yield rollback
        rollback.has_changed |= integers.has_changed

    def compute(
        self,
        indices: Indices,
        seed: int = 0,
        position: int = 0,
        *,
        release_spare: Callable[[], bool] = lambda: False,
        make_room: Callable[[], bool] = lambda: False,
        is_second_gradient: Callable[[], bool] = lambda: False,
    ) -> Chunk:
        """Compute the gradient of the samples with these indices [b]. Exceptions from the task propagate.

        Args:
            seed: The seed for the task's random numbers.
            position: The number of samples that the peer consumed before these.
            release_spare: Frees the device memory that costs the least, before anything else is tried. It returns whether it has.
            make_room: Likewise, but at the cost of much speed.
            is_second_gradient: Returns whether a pass that runs out of memory should raise NoRoomForSecondGradient.
        """
        may_make_room = True
        while True:
            num_parts = max(math.ceil(len(indices) / min(self._max_samples, self.part_samples)), 1)
            size = 1  # smaller parts would not help if the gradient itself does not fit
            try:
                with self._turn(), selected(self._device):
                    self._pass_memory()
                    size = math.ceil(len(indices) / num_parts)
                    self._model.progress[1] += 1
                    parts = [indices] if num_parts == 1 else np.array_split(indices, num_parts)
                    return self._compute(parts, seed, position)
            except Exception as error:
                if not is_out_of_memory(error) or (size == 1 and not may_make_room):
                    raise
            # This follows the handler, whose traceback keeps the activations alive.
            if release_spare():
                continue
            if is_second_gradient():
                self.free_gradient()
                raise NoRoomForSecondGradient
            half = math.ceil(size / 2)
            checked = self.check_split(quick_check(half)._replace(peer=self._peer)) if size > 1 else SplitChecked(True)
            warning = checked.warning
            if may_make_room and (warning or size == 1):
                may_make_room = False
                if make_room():
                    if self._max_samples < math.inf:
                        log.info("whole batches are tried again, because the optimizer has left the device")
                    self._max_samples = math.inf
                    continue
            if (checked.changes_loss or has_tiny_parts(checked, half)) and self._keeps_loss:
                raise TaskError(
                    f"{size} samples do not fit into memory, and a split {warning}. "
                    "Lower --batch-size, or accept the split with --chunks 2 (with shared-batch, with --algorithm shared-batch)."
                )
            if size > 1:
                self._limit_parts(size, half, warning)

    def check_split(self, request: CheckSplit) -> SplitChecked:
        """Test whether the gradients of a batch's parts add up to the batch's. This overwrites the gradient of the last `compute`."""
        self._peer = request.peer
        if request.only_queue and not may_have_queue(self._model.layout):
            return SplitChecked(is_equal=False)
        samples = partial(some_samples, own_data(self._dataset, request.peer), self._read)
        try:
            with self._turn(), self._model.step_lock, preserved_generators():
                check = SplitCheck(self._task, self._model, samples, self._gradient_of, self.trial)
                result = check.run(request)
        except InterruptedError, TaskError:  # the next pass raises it too
            return SplitChecked(is_equal=False)
        if check.has_float16 and not self._loss_scale.is_enabled:  # the check's own gradients may have underflowed
            self._loss_scale.is_enabled = True
            return self.check_split(request)
        if not request.only_queue:
            self.counter = check.counter or self.counter
        return result

    def _limit_parts(self, size: int, half: int, warning: str) -> None:
        """Compute at most `half` samples at a time from now on, because `size` samples did not fit into memory."""
        self._max_samples = half
        log.warning(
            "%d samples do not fit into memory, so they are computed in chunks of at most %d%s",
            *(size, half, warning and f". This {warning}"),
            extra=event("out-of-memory", samples=half),
        )

    def _compute(self, parts: Sequence[Indices], seed: int, position: int) -> Chunk:
        # A repeated pass must not count its batch twice, as in BatchNorm's counter.
        integers = [(each, each.clone()) for each in self.integers.values()] if self._loss_scale.is_enabled else []

        def attempt(scale: float) -> tuple[float, float]:
            for buffer, before in integers:
                buffer.copy_(before)
            return self._attempt(parts, seed, position, scale)

        loss_sum, is_finite = self._loss_scale.run(attempt)
        self._after_pass()
        if (result := self._result_memory()) is not (gradient := self._pass_memory()):
            result.copy_(gradient)
        keep = None if self.pool is None else self._keep
        return Chunk(result, sum(map(len, parts)), loss_sum, is_finite, keep, self._loss_count)

    def _attempt(self, parts: Sequence[Indices], seed: int, position: int, scale: float) -> tuple[float, float]:
        """Write the gradient of all parts to `_pass_memory`. Return the sum of the losses, and that of the gradient's elements."""
        gradient, num_samples = self._pass_memory(), sum(map(len, parts))
        losses = _Losses(self.counter, len(parts))
        with nullcontext() if self._task.repeatable else seeded(seed, self._device):
            for number, indices in enumerate(parts):
                batch = self._read(indices, position).to(self._device)
                first_node = next_node_number()
                weigh = partial(losses.add, batch, len(indices))
                loss = self._backpropagate(batch, len(indices), scale, weigh, adds=number > 0)
                self._loss_scale.watch(loss, next_node_number() - first_node)
                del loss  # this frees the graph
                position += len(indices)
        if losses.weight not in (0, num_samples):
            gradient[: self._model.layout.num_params].mul_(num_samples / losses.weight)
        # If any element is infinite or NaN, the sum is too. So one pass over the gradient is enough, without an array of d booleans.
        *values, total, changed = _read_scalars(*losses.scalars, gradient.sum(), self._checksums.first_changed())
        if changed >= 0:
            raise TaskError(
                f"the forward or backward pass wrote to the trainable parameter {self._watched[int(changed)]!r}, which it did not at the "
                "start; write to it in every forward pass, or in before_optimizer_step()."
            )
        mean, self._loss_count = losses.result(values)
        if self._loss_count == 0:  # the loss of pure padding is 0 / 0. A loss of 0 would distort the reported one
            gradient.zero_()
            return self._last_loss * num_samples, 0.0
        self._last_loss = mean if math.isfinite(mean) else self._last_loss
        return mean * num_samples, total

    def _gradient_of(self, batch: Batch, num_samples: int, on_loss: Callable[[Tensor], object]) -> Tensor:
        """Return the gradient of a batch for a check, which leaves the loss scale unchanged."""

        def weigh(loss: Tensor) -> float:
            on_loss(loss)
            return num_samples

        for scale in self._loss_scale.attempts:
            self._backpropagate(batch, num_samples, scale, weigh)
            if self._pass_memory().sum().isfinite():
                break
        return self._pass_memory()

    def _backpropagate(
        self,
        batch: Batch,
        num_samples: int,
        scale: float,
        weigh: Callable[[Tensor], float] = lambda loss: 1.0,
        *,
        adds: bool = False,
    ) -> Tensor:
        """Write the gradient of a batch's loss to `_pass_memory`, or add it. Return the loss.

        Args:
            weigh: Returns the factor of the gradient, given the loss.
        """
        model, gradient = self._model, self._pass_memory()
        if id(gradient) not in self._backwards:
            self._backwards[id(gradient)] = _Backward(model, gradient, self._marks)
        try:
            loss: Tensor = self._loss_and_outputs(self._module, batch)[0]
            self._backwards[id(gradient)].run(loss, weigh(loss), num_samples, scale, adds=adds)
            model.store_buffers()
            self._masks.check()
            if model.layout.num_buffers:
                place = gradient[model.layout.num_params :]
                change = torch.sub(self._buffers, model.buffers, out=None if adds else place).mul_(num_samples)
                if adds:
                    place.add_(change)
        finally:
            if model.layout.num_buffers:
                model.load_buffers(self._buffers)
        return loss


class _Losses:
    """Collects the losses of the parts of one pass, and weights them by their counts.

    Attributes:
        weight: The sum of the results of `add`.
        scalars: The numbers whose values `result` needs. A pass with one part reads them only after its backward pass.
    """

    def __init__(self, counter: LossCounter | None, num_parts: int) -> None:
        self._counter, self._num_parts = counter, num_parts
        self.scalars: Factors = ()
        self.weight = self._loss_sum = self._per_count = 0.0
        self._count: float | None = 0.0

    def add(self, batch: Batch, num_samples: int, loss: Tensor) -> float:
        """Record the loss of a part, and return the factor of its gradient."""
        scalars = (loss.detach(), *(self._counter.factors(loss, batch) if self._counter else ()))
        if self._num_parts == 1:
            self.scalars, self.weight = scalars, num_samples
            return num_samples
        mean, count = self._mean_and_count(_read_scalars(*scalars))
        if count and not self._per_count:
            self._per_count = num_samples / count
        weight = num_samples if count is None else count * self._per_count
        self._count = None if count is None or self._count is None else self._count + count
        self._loss_sum += weight and weight * mean
        self.weight += weight
        return weight

    def result(self, values: Sequence[float]) -> tuple[float, float | None]:
        """Return the loss of all parts and its count, given the values of `scalars`."""
        return self._mean_and_count(values) if values else (self._loss_sum / (self.weight or 1), self._count)

    def _mean_and_count(self, values: Sequence[float]) -> tuple[float, float | None]:
        return values[0], None if self._counter is None else self._counter.total(values[1:], values[0])


def _read_scalars(*values: Tensor | float) -> list[float]:
    """Return the values of some scalars. It synchronizes with an accelerator only once."""
    on_device = [each.detach().float().reshape(()) for each in values if isinstance(each, Tensor) and not each.is_cpu]
    read = iter(torch.stack(on_device).tolist() if on_device else ())
    return [each if not isinstance(each, Tensor) else each.item() if each.is_cpu else next(read) for each in values]


class _Backward:
    """Runs backward passes, and writes the gradients of the parameters to a vector [d] in a single pass over it."""

    def __init__(self, model: FlatModel, gradient: Tensor, marks: Marks) -> None:
        self._gradient, self._marks = gradient, marks
        views = zip(model.parameters(), model.layout.views(gradient).values(), strict=False)
        self._parts = [(param, view) for param, view in views if view.numel()]
        self._large = [(i, param) for i, (param, view) in enumerate(self._parts) if view.numel() >= LARGE]
        self._used: set[int] = set()  # the parts with a gradient

    def run(self, loss: Tensor, weight: float, num_samples: int, scale: float, *, adds: bool) -> None:
        """Write or add the gradient of `weight * loss`. The hooks of the task see that of `scale * loss`, as in a plain loop."""
        factor = weight / scale
        used = self._used = self._used if adds else set()
        hooks = [
            param.register_post_accumulate_grad_hook(partial(self._move, used, factor, i))  # type: ignore[no-untyped-call]
            for i, param in self._large
            if param.requires_grad
        ]
        try:
            if weight:
                (loss if scale == 1 else loss.float() * scale).backward()  # type: ignore[no-untyped-call]
        finally:
            for hook in hooks:
                hook.remove()
            for i, (param, _) in enumerate(self._parts):
                self._move(used, factor, i, param)
        self._marks.add(self._gradient, num_samples)
        for i, (_, view) in enumerate(self._parts):
            if i not in used:
                view.zero_()

    def _move(self, used: set[int], factor: float, i: int, param: Tensor) -> None:
        if (grad := param.grad) is None:
            return
        param.grad, view = None, self._parts[i][1]
        if i in used:  # reentrant checkpoints deliver the gradient of a shared parameter in several parts
            view.add_(grad, alpha=factor)
        elif grad.is_sparse:
            view.zero_().add_(grad, alpha=factor)
        elif grad.dtype == view.dtype:
            torch.mul(grad, factor, out=view)
        else:
            view.copy_(grad).mul_(factor)
        used.add(i)
