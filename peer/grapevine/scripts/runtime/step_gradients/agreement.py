"""Detects when the peers' weights or batches diverge.

Each gradient is sent with two fingerprints, of the peer's batch and of its weights. If all peers agree, the all-reduced mean equals each
peer's own values.
"""

from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch import Tensor

#: The number of fingerprints that are sent with each gradient.
NUM_MARKS: Final = 2
#: The relative difference between fingerprints that is attributed to rounding errors.
TOLERANCE: Final = 1e-3
#: Warn only after this many consecutive mismatches, because a straggler can briefly be at a different batch.
MAX_DIFFERENT: Final = 5
#: The warning for each fingerprint.
WARNINGS: Final = (
    "the peers read their data in different orders, so they use some samples twice and others never; run the same script with the "
    "same data everywhere, seed its random generators, and do not skip steps based on the loss of a shard",
    "the peers train different weights, which degrades the model; change or load weights at the same step on all peers",
)


class Agreement:
    """Compares the batches and weights of this peer with the mean of all peers.

    Args:
        batch: Returns a fingerprint of the last batch in [0, 1]. 0 means unknown, and NaN disables the comparison on all peers.
        warn: Called with each warning, at most once.
    """

    def __init__(self, batch: Callable[[], float], warn: Callable[[str], object]) -> None:
        self._batch = batch
        self._warn = warn
        self._own = [0.0] * NUM_MARKS
        self._num_different = [0] * NUM_MARKS

    def write(self, marks: Tensor, parameters: Sequence[Tensor]) -> None:
        """Write this peer's fingerprints into `marks` [NUM_MARKS], before the gradients of `parameters` are all-reduced."""
        smallest = min(parameters, key=Tensor.numel).detach()
        self._own = [self._batch(), float(smallest.abs().sum(dtype=torch.float32))]
        for mark, own in zip(marks, self._own, strict=True):
            mark.fill_(own)

    def compare(self, marks: Tensor) -> None:
        """Compare this peer's fingerprints with their all-reduced means `marks` [NUM_MARKS]."""
        for number, (own, mean) in enumerate(zip(self._own, marks.tolist(), strict=True)):
            if self._num_different[number] == MAX_DIFFERENT:
                continue  # already warned
            is_different = own != 0 and abs(mean - own) > TOLERANCE * own
            self._num_different[number] = self._num_different[number] + 1 if is_different else 0
            if self._num_different[number] == MAX_DIFFERENT:
                self._warn(WARNINGS[number])
