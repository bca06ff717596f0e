"""Spreads a straggler's whole batch over as many rounds as it took, so that its data keeps its weight.

With the weighting `peers`, a partial batch counts as a full one. So a straggler with chunks has the same weight as the others. One that
can't split its batch would count in only some rounds, and the model would neglect data that only this peer has. Each portion therefore
has the mean gradient of the whole batch, and a share of its chunks. A larger weight for a single round would not survive Adam or clipping.
"""

import math

from grapevine.gossip.core.algorithm import add_across
from grapevine.gossip.core.effects import Accumulated


class Spreader:
    """Holds back the later portions of a batch, in host memory.

    Args:
        num_params: The number of parameters in a vector. The change of the buffers is not repeated, because it would overshoot.
    """

    def __init__(self, num_params: int) -> None:
        self._num_params = num_params
        self._held: Accumulated | None = None
        self._rounds_since_work = self._rounds_left = 0

    @property
    def held_samples(self) -> int:
        return self._held.num_samples if self._held else 0

    def clear(self) -> None:
        self._held = None

    def portion(self, done: Accumulated, *, has_late_batch: bool) -> Accumulated:
        """Return what counts in this round, given what the peer has finished in it. The result uses the memory of `done`."""
        self._rounds_since_work += 1
        self._rounds_left = max(self._rounds_left - 1, 0)
        if done.num_samples:
            owed = self._rounds_left + self._rounds_since_work
            self._rounds_left = min(owed, done.num_chunks, self._rounds_since_work + 1) if has_late_batch else 1
            self._rounds_since_work = 0
        gradient, held, self._held = done.grad_sum[: self._num_params], self._held, None
        if held is not None:
            add_across(gradient, held.grad_sum)
            done = done._replace(
                num_samples=held.num_samples + done.num_samples,
                num_chunks=held.num_chunks + done.num_chunks,
                loss_sum=held.loss_sum + done.loss_sum,
                staleness=(*(rounds + 1 for rounds in held.staleness), *done.staleness),
            )
        count = math.ceil(done.num_chunks / max(self._rounds_left, 1))
        if count == done.num_chunks:
            return done
        share = count / done.num_chunks
        rest = gradient.to("cpu", copy=True).mul_(1 - share)
        self._held = _chunks_of(done, slice(count, None))._replace(grad_sum=rest)
        done.grad_sum.mul_(share)
        return _chunks_of(done, slice(count))


def _chunks_of(done: Accumulated, part: slice) -> Accumulated:
    """Return the counts of some of the chunks, with the unchanged vector."""
    staleness = done.staleness[part]
    return done._replace(
        num_samples=done.num_samples * len(staleness) // done.num_chunks,
        num_chunks=len(staleness),
        loss_sum=done.loss_sum * len(staleness) / done.num_chunks,
        staleness=staleness,
    )
