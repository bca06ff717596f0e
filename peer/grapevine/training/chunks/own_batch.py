"""Plans the passes of a peer that has joined with a batch size of its own.

The run's batch stays the unit of the weights, the schedule and the rounds. So a smaller size only limits the passes: the peer accumulates
them, and closes a round only after a batch of the run. A larger size raises the peer's quota (`Config.round_chunks`).
"""

from collections import deque

from grapevine.training.chunks.passes import PACE_ROUNDS, PassPlanner, Splitting


class OwnBatchPlanner(PassPlanner):
    """A `PassPlanner` whose passes have at most `own_chunks`, where the run's batch has `run_chunks`."""

    def __init__(self, splitting: Splitting, run_chunks: int, own_chunks: int, extra_samples: int = 0) -> None:
        super().__init__(splitting, min(run_chunks, own_chunks))
        self._of_run, self._own_chunks = PassPlanner(splitting, run_chunks, extra_samples), own_chunks
        self._may_grow = own_chunks > run_chunks and splitting in (Splitting.IF_EQUAL_AND_SLOW, Splitting.NEVER)
        self._were_full: deque[bool] = deque([False], maxlen=PACE_ROUNDS)

    @property
    def chunks(self) -> int:
        """A pass exceeds the run's batch only while it ends in time, because a late one would be a large and stale update."""
        return self._own_chunks if self._may_grow and all(self._were_full) else super().chunks

    def samples(self, num_chunks: int, chunk_samples: int, position: int) -> int:
        return self._of_run.samples(num_chunks, chunk_samples, position)

    def stop_splitting(self) -> bool:
        """A single pass now closes the round, so it has a batch of the run. The gradient worker computes that in parts."""
        self.batch_chunks, self._may_grow = self._of_run.batch_chunks, False
        return super().stop_splitting()

    def round_closed(self, num_chunks: int) -> None:
        super().round_closed(num_chunks)
        self._were_full.append(num_chunks >= self._own_chunks)
