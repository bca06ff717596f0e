"""The split check: an experiment that shows whether the gradients of a batch's parts add up to the gradient of the batch.

Each part has the weight of its loss's count (counting.py). The gradients then add up if the loss is a mean over independent samples or
tokens. They don't with BatchNorm or a contrastive loss. The check leaves the model and the order of the samples unchanged.

BatchNorm is in evaluation mode meanwhile, because it would hide a second cause. The check also finds a queue among the float buffers.

A peer runs it before the training, on a few small batches. So no round waits for it, and its time does not grow with the batch size.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, default_collate

from grapevine.channel.gradient_worker import CheckSplit, SplitChecked
from grapevine.gossip.core.algorithm import add_across
from grapevine.options.request import MIN_BATCH_NORM
from grapevine.system.generators import states_outside_torch
from grapevine.system.torch_internals import is_compiler_loaded
from grapevine.training.chunks.counting import LossCounter, are_same_count, divisors_of, find_rule
from grapevine.training.chunks.split_watch import HIDDEN_COUNT, SplitWatch
from grapevine.training.data.reading import copied
from grapevine.training.data.sampling import generator
from grapevine.training.devices import CPU, selected
from grapevine.training.fetching import fetch_with_parts
from grapevine.training.model.flat import FlatModel, Layout
from grapevine.training.model.rollback import Rollback
from grapevine.training.seeding import seeded
from grapevine.training.task import Batch, Task, num_samples
from grapevine.training.torch_internals import BatchNorm

#: The check compares this many batches. Those without a gradient are replaced, up to `MAX_BATCHES`.
CHECKED_BATCHES: Final = 4
MAX_BATCHES: Final = 16
#: It draws them from this many samples of a stream.
STREAM_SAMPLES: Final = 32
#: A larger difference than this fraction of the gradient's norm, and than `SplitWatch.rounding`, is no rounding error.
DIFFERENT: Final = 1e-2
#: Only a difference of this many times `SplitWatch.rounding` stops a run. Rounding can flip a ReLU, which matters in a small batch.
CERTAIN: Final = 4
BATCH_NORM: Final = "BatchNorm computes the statistics of each part separately"
#: The counts of the parts must add up to this precision. A mask in bfloat16 has a rounded sum.
COUNT_ROUNDING: Final = 1e-2
#: A peer's check begins no further batch after this time.
QUICK_SECONDS: Final = 2.0

#: Returns the gradient sum [d] of a batch with this many samples, until the next call. The callback gets the loss before `backward`.
Backpropagate = Callable[[Batch, int, Callable[[Tensor], object]], Tensor]


def quick_check(part_samples: int, seconds: float = QUICK_SECONDS) -> CheckSplit:
    """Return the check for parts of this size. It computes few samples at a time, because a whole batch may not fit into memory."""
    part = min(max(part_samples // 2, min(part_samples, 2)), 4)
    return CheckSplit(2 * part, part, seconds)


def has_tiny_parts(result: SplitChecked, part_samples: int) -> bool:
    """Return whether parts of this size give BatchNorm too few samples."""
    return result.cause == BATCH_NORM and part_samples < MIN_BATCH_NORM


def may_have_queue(layout: Layout) -> bool:
    """Return whether the vector has other buffers than the statistics of BatchNorm."""
    buffers = {*layout.names[: len(layout.names) - len(layout.written)]} - layout.parameter_slices().keys()
    return not all(name.endswith(("running_mean", "running_var")) for name in buffers)


class _Pass(NamedTuple):
    """A pass of the check. `terms` has the values of `divisors_of` its loss. `writes` and `shifted` are from `_writes` and `_shifted`."""

    batch: Batch
    num_samples: int
    loss: float
    terms: list[list[float]]
    writes: Mapping[str, tuple[int, int]]
    shifted: frozenset[str]

    def count_by(self, counter: LossCounter | None) -> float:
        if counter is None or not isinstance(counter.source, int) or counter.source >= len(self.terms):
            return self.num_samples
        count = counter.total(self.terms[counter.source], self.loss)
        return math.nan if count is None else count


class SplitCheck:
    """Runs a split check at the current weights of a model.

    Args:
        samples: `some_samples` for the training set.
        trial: Returns a context that undoes the changes of a pass.

    Attributes:
        counter: After `run`, how the parts must be weighted. None: by their samples.
    """

    def __init__(
        self,
        task: Task,
        model: FlatModel,
        samples: Callable[[int, int], Dataset[Any]],
        backpropagate: Backpropagate,
        trial: Callable[[], AbstractContextManager[Rollback]],
    ) -> None:
        self._task, self._model, self._samples, self._backpropagate = task, model, samples, backpropagate
        self._device, self._trial = model.device, trial
        self._watch = SplitWatch(model.module)
        self.counter: LossCounter | None = None
        self._compared: list[list[_Pass]] = []  # each batch, followed by its parts
        self._has_probed_state = self._may_be_rounding = False
        self._queue = ""

    @property
    def has_float16(self) -> bool:
        """After `run`, whether the gradients need a loss scale."""
        return self._watch.has_float16

    def run(self, request: CheckSplit) -> SplitChecked:
        """Compare batches with their parts. The result is inconclusive if the task fails, or if the evidence is not clear."""
        layers = batch_norm_layers(self._model.module)
        if any(layer.running_mean is None for layer in layers):  # it has no evaluation mode
            return SplitChecked(False, BATCH_NORM)
        try:
            for layer in layers:
                layer.training = False
            result = self._run(request)
        finally:
            for layer in layers:
                layer.training = True
        if layers and not result.changes_loss:
            result = SplitChecked(False, BATCH_NORM)
        return result._replace(queue=self._queue)

    def _run(self, request: CheckSplit) -> SplitChecked:
        watch = self._watch
        with ExitStack() as stack:
            stack.enter_context(selected(self._device))
            if is_compiler_loaded():
                stack.enter_context(torch.compiler.set_stance("force_eager"))
            try:
                stack.enter_context(_without_zero_weights(self._model))
                cause = self._compare_batches(request)
                changes_loss = bool(cause) and self._is_other_loss(request)
                if self.counter is not None and watch.is_loss_compiled:
                    self.counter = self._batch_counter(self.counter)
            except Exception as error:  # the task need not support other batch sizes; training reports its other errors
                self.counter = None
                return SplitChecked(False, doubt=f"a batch of another size fails with {type(error).__name__}")
        if cause:
            return SplitChecked(False, cause, changes_loss=changes_loss)
        return SplitChecked(not (watch.doubt or watch.suspicion), suspicion=watch.suspicion, doubt=watch.doubt)

    def _is_other_loss(self, request: CheckSplit) -> bool:
        """Return whether a difference is certain, and remains without mixup, whose random partner may as well be from the same part."""
        if self._watch.has_mixed and not self._may_be_rounding:
            self._watch.may_mix, self._compared = False, []
            if not self._compare_batches(request):
                return False
        return not self._may_be_rounding

    def _compare_batches(self, request: CheckSplit) -> str:
        """Return why the parts of a batch have another gradient, or "" if no batch has shown that."""
        deadline, size = time.monotonic() + (request.seconds or math.inf), request.batch_samples
        rng, dataset = generator(0, "split-check"), self._samples(2 * size, STREAM_SAMPLES)
        for number in range(MAX_BATCHES):
            with seeded(number, self._device):
                indices = rng.integers(num_samples(dataset), size=size).tolist()
                samples, parts = fetch_with_parts(dataset, indices, request.part_samples)
            if cause := self._compare(samples, parts):
                return cause
            if len(self._compared) == CHECKED_BATCHES or (self._compared and time.monotonic() > deadline):
                break
        if not self._compared:
            self.counter, self._watch.doubt = None, "no batch of a test had a gradient"
        return ""

    def _compare(self, samples: Sequence[Any], parts: Sequence[Sequence[Any]]) -> str:
        watch = self._watch
        gradient, whole = self._gradient_of(samples, seed=0)
        if not self._compared:
            self.counter = _counter_of(whole, 0) if whole.terms else None
        norm = float(gradient.norm())
        if not (norm and whole.count_by(self.counter)):
            watch.draws_low = True  # a random mask, as in `rand() < 0.15`, may have selected nothing
            return ""
        difference = gradient.to(CPU, copy=True)
        passes = [whole, *self._subtract_parts(difference, parts, whole)]
        self._compared.append(passes)
        self._queue = self._queue or _find_queue(*passes)
        if self.counter is not None and not self._is_additive(self.counter):
            others = (_counter_of(whole, term) for term in range(len(whole.terms)))
            self.counter = next(filter(self._is_additive, others), None)
            difference.copy_(self._gradient_of(samples, seed=0)[0])
            self._subtract_parts(difference, parts, whole)
        error = float(difference.norm()) / norm
        if not error <= watch.rounding:
            watch.doubt = "the gradient of a test differed slightly, or was not usable"
        if not error > max(DIFFERENT, watch.rounding):
            return watch.cause
        difference.copy_(self._gradient_of(samples, seed=0)[0])
        add_across(difference, self._gradient_of(samples, seed=1)[0], -1.0)
        if float(difference.norm()) > 0.1 * error * norm:
            watch.suspicion = "it differed in a test, but random numbers from outside torch could explain that"
            return ""
        self._may_be_rounding = error <= CERTAIN * watch.rounding
        return f"it differed by {100 * error:.0f} % in a test, so the loss is not a mean over independent samples or tokens"

    def _subtract_parts(self, target: Tensor, parts: Sequence[Sequence[Any]], whole: _Pass) -> list[_Pass]:
        """Subtract the weighted gradients of a batch's parts from `target` [d], and return their passes."""
        passes, per_count = [], whole.num_samples / whole.count_by(self.counter)
        for number, samples in enumerate(parts, 1):
            gradient, part = self._gradient_of(samples, seed=number)
            if count := part.count_by(self.counter):
                add_across(target, gradient, -per_count * count / part.num_samples)
            passes.append(part)
        return passes

    def _is_additive(self, counter: LossCounter) -> bool:
        """Return whether a term divides by a count: in each batch so far, it was the sum of those of the parts."""
        return all(
            all(len(part.terms) == len(whole.terms) for part in parts)
            and math.isclose(
                sum(part.count_by(counter) for part in parts), whole.count_by(counter), rel_tol=COUNT_ROUNDING
            )
            for whole, *parts in self._compared
        )

    def _batch_counter(self, counter: LossCounter) -> LossCounter | None:
        """Return a counter that needs no autograd graph. If there is none, the samples must count equally."""
        watch, passes = self._watch, [each for batch in self._compared for each in batch]
        counts = [(each.batch, each.count_by(counter)) for each in passes]
        if counts and (rule := find_rule(counts, sorted(watch.counted_tensors), watch.special_values)):
            return counter._replace(source=rule)
        densities = [each.count_by(counter) / each.num_samples for each in passes]
        if watch.counted_tensors or not all(are_same_count(each, densities[0]) for each in densities):
            watch.suspicion = HIDDEN_COUNT
        return None

    def _gradient_of(self, samples: Sequence[Any], seed: int) -> tuple[Tensor, _Pass]:
        watch, layout = self._watch, self._model.layout
        with self._trial() as rollback:
            total, done = self._pass(samples, seed)
        if rollback.has_changed and not self._has_probed_state:
            self._has_probed_state = True
            with self._trial():  # a cache, as that of rotary embeddings, changes only in the first pass
                self._pass(samples, seed)
                with self._trial() as rollback:
                    total, done = self._pass(samples, seed)
        elif self._has_probed_state:
            rollback.has_changed = False
        gradient, buffer_change = torch.split(total, [layout.num_params, layout.num_buffers])
        if rollback.has_changed or buffer_change.any() or self._model.mutable:
            watch.doubt = "each pass changes the state of the task or the model"
        term = self.counter.source if self.counter else 0
        assert isinstance(term, int)
        watch.end_pass(done.loss, done.terms[term] if term < len(done.terms) else (), len(done.terms))
        return gradient, done

    def _pass(self, samples: Sequence[Any], seed: int) -> tuple[Tensor, _Pass]:
        collate, seen = self._task.loader.get("collate_fn", default_collate), []
        with seeded(seed, self._device), self._watch:
            generators = states_outside_torch()
            batch = Batch.of(collate(copied(samples))).to(self._device)
            self._watch.begin_pass(batch, len(samples))
            total = self._backpropagate(batch, len(samples), lambda loss: seen.append((loss, divisors_of(loss))))
            if generators != states_outside_torch():  # they may choose another branch later
                self._watch.doubt = "a pass draws random numbers outside torch"
        loss, terms = seen[-1]
        values = [[*map(float, factors)] for factors in terms]
        writes = _writes(total, self._model.layout)
        before, changes = map(self._model.layout.views, (self._model.vector, total))
        shifted = frozenset(name for name in writes if _shifted(before[name], changes[name], len(samples)))
        return total, _Pass(batch, len(samples), loss.item(), values, writes, shifted)


def _writes(total: Tensor, layout: Layout) -> dict[str, tuple[int, int]]:
    """Return the first changed element and the number of changed elements of each buffer that a pass has changed."""
    writes, start = {}, 0
    for name, size in zip(layout.names, layout.sizes, strict=True):
        if start >= layout.num_params and (change := total[start : start + size]).any():
            places = change.to(CPU).nonzero()
            writes[name] = int(places[0]), len(places)
        start += size
    return writes


def _shifted(before: Tensor, change: Tensor, size: int) -> bool:
    """Return whether a pass has moved a buffer along a dimension by its number of samples, and filled each free place."""
    before = before.to(CPU)
    after, rounding = before - change.to(CPU) / size, 1e-5 * float(before.abs().max())
    for dim in (dim for dim, length in enumerate(before.shape) if length > size):
        old, new = before.movedim(dim, 0), after.movedim(dim, 0)
        for kept, source, filled in (
            (slice(None, -size), slice(size, None), slice(-size, None)),
            (slice(size, None), slice(None, -size), slice(None, size)),
        ):
            is_filled = ((new[filled] - old[filled]).abs() > rounding).reshape(size, -1).any(1).all()
            if is_filled and torch.allclose(new[kept], old[source], rtol=0, atol=rounding):
                return True
    return False


def _find_queue(whole: _Pass, *parts: _Pass) -> str:
    """Return a buffer that each pass shifts, or in which the parts overwrite each other, although their batch has room for all of them.

    A running mean, or a table with a row for each class, is no such buffer: a batch changes only the elements that its parts change.
    """
    for name, (first, count) in whole.writes.items():
        firsts, counts = zip(*(part.writes.get(name, (-1, 0)) for part in parts), strict=True)
        shifts = all(name in each.shifted for each in (whole, *parts))
        if len(parts) > 1 and (shifts or ({*firsts} == {first} and sum(counts) == count)):
            return name
    return ""


def _counter_of(whole: _Pass, term: int) -> LossCounter:
    return LossCounter(term, counts_samples=math.prod(whole.terms[term]) == whole.num_samples)


@contextmanager
def _without_zero_weights(model: FlatModel) -> Iterator[None]:
    """Give random values to the parameters that are still zero, because they hide what the layers before and after them compute."""
    zero = [param.data for param in model.parameters() if param.numel() and not param.any()]
    rng = torch.Generator().manual_seed(0)
    try:
        for each in zero:
            scale = math.prod(each.shape[1:]) ** -0.5 if each.dim() > 1 else 0.1
            each.copy_(torch.randn(each.shape, generator=rng, device=CPU).mul_(scale))
        yield
    finally:
        for each in zero:
            each.zero_()


def batch_norm_layers(module: nn.Module) -> list[Any]:
    """Return the layers that normalize with the statistics of their batch."""
    layers = (each for each in module.modules() if isinstance(each, BatchNorm))
    return [layer for layer in layers if layer.training or layer.running_mean is None]
