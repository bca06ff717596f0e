"""Notices if the machines no longer train the same model, or no longer share the same batches.

Each gradient travels with two numbers, which identify the machine's batch and its weights. If all machines have the same ones, so has their
mean.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch import Tensor

#: How many numbers travel with each gradient.
NUM_MARKS: Final = 2
#: The numbers of two machines differ by less than this, as a fraction, if only rounding errors are different.
TOLERANCE: Final = 1e-3
#: So many steps in a row must differ, because a machine that is late can have another batch for a moment.
MAX_DIFFERENT: Final = 5
#: What to print for each of the numbers.
WARNINGS: Final = (
    "the peers read their data in different orders, so they use some samples twice and others never; run the same script with the "
    "same data everywhere, seed its random generators, and do not skip steps based on the loss of a shard",
    "the peers train different weights, which degrades the model; change or load weights at the same step on all peers",
)


class Agreement:
    """Compares the batches and weights of this machine with the mean of all machines.

    batch: returns a number from 0 to 1 that identifies the last batch; 0: unknown; NaN: no machine may compare its batch.
    warn: gets each warning, at most once."""

    def __init__(self, batch: Callable[[], float], warn: Callable[[str], object]) -> None:
        self._batch = batch
        self._warn = warn
        self._own = [0.0] * NUM_MARKS
        self._num_different = [0] * NUM_MARKS

    def write(self, marks: Tensor, parameters: Sequence[Tensor]) -> None:
        """Write the numbers of this machine before a sum. marks: [NUM_MARKS]. parameters: those whose gradients are added up."""
        smallest = min(parameters, key=Tensor.numel).detach()
        self._own = [self._batch(), float(smallest.abs().sum(dtype=torch.float32))]
        for mark, own in zip(marks, self._own, strict=True):
            mark.fill_(own)

    def compare(self, marks: Tensor) -> None:
        """Compare the numbers after a sum. marks: the means of all machines [NUM_MARKS]."""
        for number, (own, mean) in enumerate(zip(self._own, marks.tolist(), strict=True)):
            if self._num_different[number] == MAX_DIFFERENT:
                continue  # the user has the warning
            is_different = own != 0 and abs(mean - own) > TOLERANCE * own
            self._num_different[number] = self._num_different[number] + 1 if is_different else 0
            if self._num_different[number] == MAX_DIFFERENT:
                self._warn(WARNINGS[number])
