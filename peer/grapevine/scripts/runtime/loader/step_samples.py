"""Finds out which batches the gradient of each step contains."""

from collections import deque
from typing import Final

from grapevine.scripts.runtime.loader.passes import LoaderBatch, Modes, Pass, Progress

#: The maximum number of batches remembered between two steps. A script that only evaluates never steps.
MAX_RECEIVED: Final = 10_000


class StepSamples:
    """Counts the samples of each step of the optimizer.

    Attributes:
        latest: The passes whose batches the last step used.
        next_number: The index of the next training batch that the loop receives.
        batches_per_step: The number of accumulated batches. None until the script has run two steps.
        num_whole: The global batch size of the last step, or 0 if unknown.
        num_batches: The number of batches in the last step that had any.
        last_size: The size of this peer's shard of the last batch.
        reuses_batches: Whether a step has had no new batch, as in a GAN.
        digest: Identifies the samples of the last batch.
        num_repeated: The number of consecutive steps that reused the same full batches.
        counts_on: Whether gradient accumulation continues across epochs.
        num_single: The number of single-sample shards from a loader in the last step.
    """

    def __init__(self, modes: Modes) -> None:
        self._modes = modes
        self._received: deque[LoaderBatch] = deque(maxlen=MAX_RECEIVED)
        self._weight = 1.0
        self.counts_on = self._has_used_part = False
        self.latest: list[Progress] = []
        self.batches_per_step: int | None = None
        self.num_single = self.last_size = self.num_batches = 0
        self.reuses_batches = False
        self.count = self.next_number = self.num_whole = self.digest = self.num_repeated = 0

    @property
    def has_divided_batch(self) -> bool:
        return any(batch.is_divided for batch in self._received)

    @property
    def num_unused(self) -> int:
        """How many batches the loop has received that no step has used yet."""
        return len(self._received)

    @property
    def is_first_part(self) -> bool:
        return not self._has_used_part and any(batch.num_own < batch.num_samples for batch in self._received)

    @property
    def ends_epoch(self) -> bool:
        """Whether the last step has ended with the last batch of a pass."""
        return any(progress.num_used == progress.length for progress in self.latest)

    def begins_step(self, progress: Progress) -> bool:
        """Return whether the next batch that this pass requests is the first one of a step."""
        distance = progress.num_requested - progress.step_at
        return distance >= 0 and distance % (self.batches_per_step or 1) == 0

    def begin_pass(self, progress: Progress) -> None:
        """Find the batch at which a new pass begins a step. Gradient accumulation may carry batches over from the previous pass."""
        count = self.batches_per_step or 1
        num_unused = sum(bool(batch.digest) and batch.origin.is_training for batch in self._received)
        if count > 1 and num_unused and progress.is_training:
            progress.step_at = -num_unused % count if self.counts_on else count

    def receive(self, batch: LoaderBatch) -> None:
        """Add a batch that the loop has received."""
        progress = batch.origin
        progress.num_received = batch.index + 1
        progress.num_new += 1
        self._received.append(batch)
        if progress.source.is_training:
            self.next_number = progress.first + progress.num_received

    def finish(self) -> float:
        """Return the weight of this step's gradient, usually its number of samples."""
        self.count += 1
        self._forget_evaluations()
        if self._received:
            self.latest = self._learn_passes()
        if used := self._take_used():
            divided = [batch for batch in used if batch.is_divided]
            self._weight = float(sum(batch.num_own for batch in divided or used))
            self.num_batches = len(divided or used)
            self.num_whole = sum(batch.num_samples for batch in divided)
            shards = [batch for batch in divided if isinstance(batch.origin, Pass)]
            self.num_single = sum(batch.num_own == 1 < batch.num_samples for batch in shards)
            self.digest, self.last_size = used[-1].digest, used[-1].num_own
            self._has_used_part |= any(batch.num_own < batch.num_samples for batch in used)
        self._learn_steps(len(used))
        self.reuses_batches |= not used
        self.num_repeated = 0 if used or self.num_whole else self.num_repeated + 1
        self._modes.on_step()
        return self._weight

    def _forget_evaluations(self) -> None:
        """Remove the batches of evaluations that ended before the last batch came."""
        if len(self._received) > 1:
            last = self._received[-1].origin
            kept = [batch for batch in self._received if batch.origin is last or not _is_evaluation(batch)]
            self._received = deque(kept, MAX_RECEIVED)

    def _learn_passes(self) -> list[Progress]:
        """Return the passes that this step uses. Learn which loaders the script trains with."""
        found = list(dict.fromkeys(batch.origin for batch in self._received))
        first = self.next_number
        for progress in found:
            progress.source.places.add(progress.place)
            if not progress.source.is_training:
                progress.source.is_training, progress.first = True, first
                self.next_number = max(self.next_number, first + progress.num_received)
            if progress.num_new:
                self._learn_lead(progress)
        for batch in self._received:
            source = batch.origin.source
            source.longest = max(source.longest, batch.num_samples)
            source.ignores_mode |= batch.is_evaluation and not self._modes.is_evaluation
        return [progress for progress in found if not progress.is_over] or found

    def _learn_lead(self, progress: Progress) -> None:
        """Infer how many batches a step accumulates, and how many a framework prefetches.

        With prefetching, the first step of a pass receives more batches than the second. A second step that ends the pass is ignored,
        because it can be short anyway.
        """
        progress.steps.append(progress.num_new)
        progress.num_new = 0
        if len(progress.steps) == 1:
            if self.batches_per_step is None and self.count > 1:
                self.batches_per_step = progress.steps[0]
            progress.num_ahead = max(0, progress.steps[0] - (self.batches_per_step or progress.steps[0]))
        elif len(progress.steps) == 2 and not progress.has_ended and progress.num_received != progress.length:
            self.batches_per_step = progress.steps[1]
            progress.num_ahead = max(0, progress.steps[0] - progress.steps[1])

    def _learn_steps(self, num_used: int) -> None:
        """Record at which batches the steps of the passes begin. A step with fewer batches is ignored, except the first one of a pass."""
        if self.batches_per_step and not self.ends_epoch:
            for progress in self.latest:
                if num_used >= self.batches_per_step or len(progress.steps) == 1:
                    progress.step_at = progress.num_used
                    self.counts_on |= progress.step_at % self.batches_per_step > 0

    def _take_used(self) -> list[LoaderBatch]:
        """Remove and return the received batches that the gradient contains."""
        ahead = {progress: 0 if progress.is_over else progress.num_ahead for progress in self.latest}
        if not any(ahead.values()):
            everything = list(self._received)
            self._received.clear()
            return everything
        used: list[LoaderBatch] = []
        kept: list[LoaderBatch] = []
        for batch in reversed(self._received):
            is_ahead = ahead.get(batch.origin, 0) > 0
            (kept if is_ahead else used).append(batch)
            ahead[batch.origin] = ahead.get(batch.origin, 0) - 1
        self._received = deque(reversed(kept), MAX_RECEIVED)
        return used[::-1]


def _is_evaluation(batch: LoaderBatch) -> bool:
    return batch.origin.is_over and (batch.is_evaluation or not batch.origin.is_training)
