"""Dynamic loss scaling, which keeps small gradients from underflowing in float16.

The scale follows the rule of torch's `GradScaler`. But a pass whose gradient overflows is repeated with a smaller scale, and not skipped.
So no step is lost, and neither other peers nor checkpoints need the scale.
"""

import math
from collections import Counter
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from grapevine.training.torch_internals import input_metadata

INITIAL_SCALE: Final = 2.0**16
#: The scale doubles after this many passes without an overflow.
GROWTH_PASSES: Final = 2000
#: The attempts at one pass divide the scale by these numbers. A gradient that is not finite in the last one has another cause.
DIVISORS: Final = tuple(2.0**bits for bits in (0, 1, 3, 6, 10, 16, 24))
#: Among graphs of equal size, one in this many is searched for float16.
SEARCH_PASSES: Final = 64


def has_float16(loss: Tensor) -> bool:
    """Return whether the backward pass of a loss has a float16 gradient. It can't see into compiled code."""
    pending, seen = [(loss.grad_fn, loss.output_nr)], set()
    while pending:
        node, number = pending.pop()
        if node is not None and input_metadata(node)[number].dtype == torch.float16:
            return True
        if node is not None and node not in seen:
            seen.add(node)
            pending += node.next_functions
    return False


class LossScale:
    """Chooses the factor of the loss in each backward pass.

    Args:
        is_enabled: If False, each pass runs once, with the factor 1, until `watch` finds float16.
    """

    def __init__(self, *, is_enabled: bool) -> None:
        self.is_enabled = is_enabled
        self._scale, self._num_passes = INITIAL_SCALE, 0
        self._sizes = Counter[int]()  # the passes, by the size of their graph

    @property
    def attempts(self) -> list[float]:
        """The scales with which to try a pass, until its gradient is finite."""
        return [self._scale / divisor for divisor in DIVISORS] if self.is_enabled else [1.0]

    def watch(self, loss: Tensor, num_nodes: int) -> None:
        """Enable the scaling if a loss needs it, because a task may switch to float16 at any time. `run` then repeats this pass.

        A search of the graph takes up to half as long as a small pass. Autocast adds nodes, so mainly graphs of a new size are searched.

        Args:
            num_nodes: How many autograd nodes the pass has created.
        """
        if not self.is_enabled and self._sizes[num_nodes] % SEARCH_PASSES == 0:
            self.is_enabled = has_float16(loss)
        self._sizes[num_nodes] += 1

    def run(self, attempt: Callable[[float], tuple[float, float]]) -> tuple[float, bool]:
        """Run a pass until its gradient does not overflow, and adapt the scale. Return the loss, and whether all values are finite.

        Args:
            attempt: Runs the pass with a scale. Returns the loss and the sum of the gradient's elements, both unscaled.
        """
        was_enabled = self.is_enabled
        for number, scale in enumerate(self.attempts):
            loss, total = attempt(scale)
            if self.is_enabled != was_enabled:
                return self.run(attempt)
            if not math.isfinite(loss):
                break
            if math.isfinite(total):
                self._adapt(has_overflowed=number > 0)
                return loss, True
        return loss, False

    def _adapt(self, *, has_overflowed: bool) -> None:
        self._num_passes += 1
        if self.is_enabled and (has_overflowed or self._num_passes == GROWTH_PASSES):
            # It only halves, so that one outlier does not make the gradients of later passes underflow.
            self._scale, self._num_passes = self._scale * (0.5 if has_overflowed else 2.0), 0
