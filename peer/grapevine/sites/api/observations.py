"""What a site learns about its batches and its losses."""

import zlib
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, TypeGuard

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import debug_unwrap

from grapevine.balancing.medians import median_low
from grapevine.sites.api.eager_hooks import EagerHooks
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import unwrapped
from grapevine.system.torch_internals import tree_leaves

#: The checksum of a batch reads at most about this many values of each sample, and this many samples at a time.
MAX_VALUES: Final = 4096
MODULUS: Final = 2**31 - 1
#: The batch size is the median of this many steps. The first ones also contain the batches that a GradScaler has skipped.
NUM_MEASURED: Final = 5


class FirstBatches:
    """Watches the forward passes of the first steps. A script may call the children of its model directly, so they are watched too."""

    def __init__(self, model: nn.Module) -> None:
        self._size = 0
        self._inputs: list[int] = []  # the checksums of the first different batches
        self._openers: set[int] = set()  # those of the first batch of each step
        self._sizes: list[int] = []
        self._first: nn.Module | None = None
        inner = unwrapped(model)
        self._hooks = EagerHooks({model, inner, *inner.children()}, self._see)

    def _see(self, module: nn.Module, args: Any, options: Any) -> None:
        if not torch.is_grad_enabled():
            return
        inputs = [*filter(is_batch, tree_leaves((args, options)))]
        if not inputs or self._first not in (None, module):
            return
        if not self._size or len(self._inputs) < NUM_MEASURED:
            checksum = zlib.crc32(repr([*map(_sum_of_samples, inputs)]).encode())
            self._inputs += [checksum] * (checksum not in self._inputs)
            self._openers |= set() if self._size else {checksum}
        self._first, self._size = module, self._size + len(inputs[0])
        self._hooks.keep_only(module)

    @property
    def checksum(self) -> int:
        """Identifies the first different batches. It is 0 unless they change from step to step, unlike a full batch or a constant input."""
        is_evidence = len(self._openers) >= NUM_MEASURED - 1 and len(self._inputs) >= NUM_MEASURED
        return zlib.crc32(repr(self._inputs[:NUM_MEASURED]).encode()) if is_evidence else 0

    @property
    def size(self) -> int:
        """The samples of the current step so far."""
        return self._size

    @property
    def is_open(self) -> bool:
        return len(self._sizes) < NUM_MEASURED

    def end_step(self, started: float = 1.0) -> int:
        """Return the usual batch size so far: the sum of the first dimension of the inputs, for the module that was called first.

        Args:
            started: The fraction of this step's chunks that have run.
        """
        self._sizes.append(round(self._size / started))
        self._size = 0
        if not self.is_open:
            self.close()
        return median_low(self._sizes)

    def close(self) -> None:
        self._hooks.close()


def _sum_of_samples(batch: Tensor) -> int:
    """Return a checksum that does not depend on the order of the samples."""
    rows = batch.detach().real.reshape(len(batch), -1)
    if len(rows) > MAX_VALUES:
        return sum(map(_sum_of_samples, torch.split(rows, MAX_VALUES)))
    values = rows[:, :: 1 + rows.shape[1] // MAX_VALUES].to("cpu", torch.float32).contiguous().numpy()
    factors = np.arange(1, 2 * values.shape[1], 2, dtype=np.uint64) ** 3
    return int((((values.view(np.uint32) * factors).sum(axis=1) % MODULUS) ** 2 % MODULUS).sum())


def is_batch(value: object) -> TypeGuard[Tensor]:
    """Return whether a value is a plain tensor with samples. One inside `vmap` has no values that can be read."""
    if not isinstance(value, Tensor) or type(value) is not Tensor or value.is_nested:
        return False
    return value.layout is torch.strided and 0 < value.dim() == debug_unwrap(value).dim() and value.numel() > 0


class Losses:
    """The losses that the script logs on one rank. They stay on the device until rank 0 asks for them.

    Attributes:
        are_exact: Whether each step so far has had its loss before the optimizer ran. Otherwise a loss may belong to an earlier step.
    """

    def __init__(self, ranks: Ranks, num_kept: int) -> None:
        self.are_exact, self._has_stepped = True, False
        self._ranks = ranks
        self._current: list[Tensor | float] = []
        self._steps = deque[Sequence[Tensor | float]](maxlen=num_kept)
        ranks.serve(self._gather_losses)

    def add(self, loss: Tensor | float) -> None:
        self._current.append(loss.detach().clone() if isinstance(loss, Tensor) else loss)

    def end_iteration(self) -> None:
        """Note a loss that the script has logged after its optimizer step."""
        self.are_exact &= not (self._current and self._has_stepped)
        self._has_stepped = False

    def end_step(self, *, has_batch: bool = True) -> None:
        """End a step. One in which a ring only delivers a missed mean has no batch, so it needs no loss."""
        if has_batch:
            self.are_exact &= bool(self._current)
            self._steps.append(self._current)
        self._current, self._has_stepped = [], True

    def of_last_steps(self, count: int) -> list[float]:
        """Return the mean over the micro-batches and ranks for each of the last steps that has a loss. Call this inside `Ranks.lead`."""
        return self._ranks.everywhere(self._gather_losses, count) if count and any([*self._steps][-count:]) else []

    def of_current_step(self) -> list[float]:
        """Likewise for the step whose optimizer is about to run."""
        return self._ranks.everywhere(self._gather_losses, 0) if self._current else []

    def _gather_losses(self, count: int) -> list[float]:
        steps = [*self._steps][-count:] if count else [self._current]
        own = [sum(map(float, each)) / len(each) if each else None for each in steps]
        by_step = (
            [each for each in step if each is not None] for step in zip(*self._ranks.all_gather(own), strict=True)
        )
        return [sum(each) / len(each) for each in by_step if each]
