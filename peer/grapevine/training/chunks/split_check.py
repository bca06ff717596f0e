"""The split check: an experiment that shows whether the gradients of a batch's parts add up to the gradient of the batch.

They do if the loss is a mean over independent samples. They don't with BatchNorm, class weights, a mean over the tokens of padded
sequences, or a contrastive loss. The check leaves the model and the order of the samples unchanged.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, default_collate

from grapevine.channel.gradient_worker import CheckSplit, SplitChecked
from grapevine.gossip.core.algorithm import blocks_beside
from grapevine.system.torch_internals import BatchNorm, loaded_compiler
from grapevine.training.chunks.split_watch import SplitWatch
from grapevine.training.data.reading import copied
from grapevine.training.data.sampling import generator
from grapevine.training.devices import CPU, selected
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.rollback import Rollback
from grapevine.training.seeding import seeded
from grapevine.training.task import Batch, Task, num_samples

#: The check compares batches until it has seen this many samples.
CHECKED_SAMPLES: Final = 32
#: Gradients are equal if they differ by at most this fraction of their norm.
EQUAL: Final = 1e-4
#: Larger differences than these are no rounding errors: in float32, and with TF32 or 16 bits.
DIFFERENT: Final = 1e-2
DIFFERENT_IF_COARSE: Final = 5e-2
#: A check that only serves a warning begins no further batch after this time.
QUICK_SECONDS: Final = 5.0


def quick_check(part_samples: int, seconds: float = QUICK_SECONDS) -> CheckSplit:
    """Return a check that is enough for a warning. It computes few samples at a time, because a whole batch may not fit into memory."""
    part = min(max(part_samples // 2, min(part_samples, 2)), 4)
    return CheckSplit(2 * part, part, seconds)


class SplitCheck:
    """Runs split checks at the current weights of a model.

    Args:
        samples: `some_samples` for the training set.
        backpropagate: Returns the sum [d] of the gradients in a batch with this many samples. The next call overwrites it.
        trial: Returns a context that undoes the changes of a pass.
    """

    def __init__(
        self,
        task: Task,
        model: FlatModel,
        samples: Callable[[int, int], Dataset[Any]],
        backpropagate: Callable[[Batch, int], Tensor],
        trial: Callable[[], AbstractContextManager[Rollback]],
    ) -> None:
        self._task, self._model, self._samples, self._backpropagate = task, model, samples, backpropagate
        self._device, self._trial = model.device, trial
        self._watch = SplitWatch()

    def run(self, request: CheckSplit) -> SplitChecked:
        """Compare batches with their parts. The result is inconclusive if the task fails, or if the evidence is not clear."""
        if any(map(_uses_batch_statistics, self._model.module.modules())):
            return SplitChecked(False, "BatchNorm computes the statistics of each part separately")
        deadline = time.monotonic() + (request.seconds or math.inf)
        size = request.batch_samples
        # A layer whose weights are still zero can hide how the loss combines the samples.
        self._watch.has_doubt |= any(param.ndim > 1 and not param.any() for param in self._model.parameters())
        with ExitStack() as stack:
            stack.enter_context(selected(self._device))
            if loaded_compiler() is not None:
                stack.enter_context(torch.compiler.set_stance("force_eager"))
            try:
                rng, dataset = generator(0, "split-check"), self._samples(2 * size, CHECKED_SAMPLES)
                for number in range(math.ceil(CHECKED_SAMPLES / size)):
                    if time.monotonic() > deadline:
                        raise TimeoutError
                    with seeded(number, self._device):
                        samples = [dataset[int(i)] for i in rng.integers(num_samples(dataset), size=size)]
                    if cause := self._compare(samples, request.part_samples):
                        return SplitChecked(False, cause)
            except Exception:  # the task need not support other batch sizes; training reports its other errors
                self._watch.has_doubt = True
        suspicion = self._watch.suspicion
        return SplitChecked(not (self._watch.has_doubt or suspicion), suspicion=suspicion)

    def _compare(self, samples: Sequence[Any], part_samples: int) -> str:
        """Return why the parts of this batch have another gradient, or "" if they have not shown that."""
        watch = self._watch
        difference = self._gradient_of(samples, seed=0).to(CPU, copy=True)
        if watch.cause:
            return watch.cause
        norm = float(difference.norm())
        for number, start in enumerate(range(0, len(samples), part_samples), 1):
            _subtract_(difference, self._gradient_of(samples[start : start + part_samples], seed=number))
        error = float(difference.norm()) / norm if norm else math.nan
        watch.has_doubt |= not error <= EQUAL
        if not error > (DIFFERENT_IF_COARSE if watch.rounds_coarsely else DIFFERENT):
            return ""
        difference.copy_(self._gradient_of(samples, seed=0))
        _subtract_(difference, self._gradient_of(samples, seed=1))
        if float(difference.norm()) > 0.1 * error * norm:
            watch.suspicion = "it differed in a test, but random numbers from outside torch could explain that"
            return ""
        return f"it differed by {100 * error:.0f} % in a test, so the loss is not a mean over independent samples"

    def _gradient_of(self, samples: Sequence[Any], seed: int) -> Tensor:
        collate = self._task.loader.get("collate_fn", default_collate)
        with self._trial() as rollback, seeded(seed, self._device), self._watch:
            generators = _generator_states()
            batch = Batch.of(collate(copied(samples))).to(self._device)
            self._watch.begin_pass(batch, len(samples))
            total = self._backpropagate(batch, len(samples))
            self._watch.has_doubt |= generators != _generator_states()  # they may choose another branch later
        layout = self._model.layout
        gradient, buffer_change = torch.split(total, [layout.num_params, layout.num_buffers])
        # With state, the result may depend on the number of passes.
        self._watch.has_doubt |= rollback.has_changed or bool(buffer_change.any()) or bool(self._model.mutable)
        return gradient


def _subtract_(target: Tensor, source: Tensor) -> None:
    for mine, theirs in blocks_beside(target, source):
        mine.sub_(theirs)


def _generator_states() -> object:
    state: Any = np.random.get_state()
    return random.getstate(), state[1].tobytes(), state[2]


def _uses_batch_statistics(layer: nn.Module) -> bool:
    return isinstance(layer, BatchNorm) and (layer.training or layer.running_mean is None)
