"""Lets the other peers compute the samples of a straggler or of a lost peer, like the backup workers of Chen et al. (2016, arXiv
1604.00981).

So every step of a task with common data contains each sample of its batch exactly once.

Each gradient lists its samples. If samples are missing at the deadline, the leader shards them among the peers whose gradients have
arrived. These peers add the samples to their gradients, and send them again. A gradient that comes later with the same samples does not
count.
"""

from collections.abc import Iterable, Mapping
from itertools import chain, combinations, product
from typing import Final

from grapevine.balancing.shards import assign_shards
from grapevine.shared_batch.messages import Gradient, Redo, Rows

#: The time for the additional samples grows by this factor with each attempt of a step, so that every step ends.
PATIENCE: Final = 2.0


class Backups:
    """The leader's record of the samples that are computed again in one step.

    Attributes:
        claims: The samples that the next gradient of each backup worker will contain.
        until: The deadline for these gradients.
        unused: Gradients of this step that its all-reduce does not contain. They are needed if all other peers are lost.
    """

    def __init__(self) -> None:
        self.claims: dict[int, Rows] = {}
        self.until = 0.0
        self.unused: dict[int, Gradient] = {}
        self._patience = 1.0

    def forget(self, slot: int) -> None:
        """Handle a peer that has left, or that joins again."""
        self.claims.pop(slot, None)
        self.unused.pop(slot, None)

    def admit(self, slot: int, gradient: Gradient, arrived: Mapping[int, Gradient]) -> Gradient:
        """Return a gradient with its effective weight in the step.

        It has no weight if other peers have some of its samples, or if it has a sample twice. This happens if a request crosses a repeated
        gradient.
        """
        self.forget(slot)
        others = [*self.claims.values(), *(each.rows for other, each in arrived.items() if other != slot)]
        taken = [span for rows in others for span in rows]
        pairs = chain(product(gradient.rows, taken), combinations(gradient.rows, 2))
        if any(max(start, first) < min(stop, last) for (start, stop), (first, last) in pairs):
            return gradient._replace(rows=(), about=gradient.about._replace(weight=0.0, present=0))
        return gradient

    def assign(
        self, arrived: Mapping[int, Gradient], speeds: Mapping[int, float], min_samples: int, start_at: float
    ) -> dict[int, Redo]:
        """Give up on the gradients that have not arrived. Return the request to each peer that computes some of their samples.

        Args:
            speeds: Samples per second, at least of the peers in `arrived`.
            start_at: The deadline counts from this time.
        """
        further = _divide_missing(arrived, speeds, min_samples)
        self.claims = {slot: (*arrived[slot].rows, *rows) for slot, rows in further.items()}
        self._patience *= PATIENCE
        # On a GPU, a few samples can take as long as a whole shard.
        seconds = max([_seconds(further, speeds), *(arrived[slot].seconds for slot in further)])
        self.until = start_at + self._patience * seconds
        return {slot: Redo(arrived[slot].step, rows, bool(arrived[slot].rows)) for slot, rows in further.items()}


def backup_seconds(arrived: Mapping[int, Gradient], speeds: Mapping[int, float], min_samples: int) -> float:
    """Return how long the peers whose gradients have arrived would need for the missing samples."""
    return _seconds(_divide_missing(arrived, speeds, min_samples), speeds)


def _seconds(rows_of: Mapping[int, Rows], speeds: Mapping[int, float]) -> float:
    return max((sum(b - a for a, b in rows) / speeds[slot] for slot, rows in rows_of.items()), default=0.0)


def _divide_missing(arrived: Mapping[int, Gradient], speeds: Mapping[int, float], min_samples: int) -> dict[int, Rows]:
    """Return the additional samples of each peer that gets some.

    A gap of fewer than `min_samples` samples is left out, because BatchNorm rejects such a small batch.
    """
    batch_size = max(gradient.about.batch_size for gradient in arrived.values())
    workers, further = {slot: speeds[slot] for slot in sorted(arrived)}, dict[int, Rows]()
    for start, stop in _gaps((span for gradient in arrived.values() for span in gradient.rows), batch_size):
        if stop - start < min_samples:
            continue
        for slot, part in assign_shards(workers, stop - start, min_samples).items():
            if rows := range(start, stop)[part.of(stop - start)]:
                further[slot] = (*further.get(slot, ()), (rows.start, rows.stop))
    return further


def _gaps(spans: Iterable[tuple[int, int]], batch_size: int) -> Rows:
    gaps, end = [], 0
    for start, stop in [*sorted(spans), (batch_size, batch_size)]:
        if end < min(start, batch_size):
            gaps.append((end, min(start, batch_size)))
        end = max(end, stop)
    return tuple(gaps)
