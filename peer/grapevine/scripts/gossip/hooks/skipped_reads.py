"""Gives a script that skips steps of a gossip run the tensor reads and the counters of that run (scripts/runtime/recovery/step_reads.py).

They are a part of the script's own state, which a federated site keeps in its checkpoints and never sends."""

import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.recovery.counters import Counters, SavedCounters
from grapevine.scripts.runtime.recovery.step_reads import OTHER_RESULTS, StepReads
from grapevine.scripts.runtime.state.read_hooks import seen_reads
from grapevine.system.own_process import print_warning


class SkippedReads:
    """Records and replays the reads of each phase. Positions count the gradients that the script itself has computed in the phase."""

    def __init__(self, batches: Batches) -> None:
        self._batches, self._counters = batches, Counters()
        self._trainer: tuple[int, int] | None = None  # the process and the thread
        self.first_epoch: int | None = None  # the number of batches in the first epoch, or 0 if it is unknown
        self.first_batch_size = 0
        self.begin_phase()

    @contextmanager
    def active(self) -> Iterator[None]:
        self._batches.on_training_break = lambda: self._reads.sync_counters()
        self._batches.on_request = self._counters.correct_sums
        with seen_reads(lambda: self._reads if self._trainer == (os.getpid(), threading.get_ident()) else None):
            yield

    @property
    def is_replaying(self) -> bool:
        return self._position < self._target

    @property
    def has_diverged(self) -> bool:
        """Whether a skipped evaluation had other results than in the run."""
        return self._counters.has_diverged

    def begin_phase(self) -> None:
        self._reads = StepReads(lambda: self._batches.phase, self._on_mismatch, self._counters)
        self._position = self._target = 0
        self._saved: SavedCounters | None = None  # at the target
        self._at_loop_end: SavedCounters | None = (
            None  # the last checkpoint follows the script, whose variables are then gone
        )

    def before_step(self) -> None:
        """Begin the next position. Call this once for each gradient of the script."""
        if not self._position:
            self._trainer = os.getpid(), threading.get_ident()
            self._counters.observe()
        if self.first_epoch is None:
            self.first_epoch, self.first_batch_size = self._batches.epoch, self._batches.batch_size
        self._reads.move_to(self._position + 1)
        if self._position == self._target:
            self._reads.end_replay()
        self._position, self._at_loop_end = self._position + 1, None
        self.restore_counters()

    def restore_counters(self) -> None:
        """Restore the counters of the received state if the script is at the statement at which they were saved."""
        if self._saved is not None and self._position == self._target and self._counters.restore(self._saved):
            self._saved = None

    def end_loop(self) -> None:
        """Let the code after the last skipped loop read its own values, because it has the trained model."""
        if not self.is_replaying:
            self._reads.end_replay()
            self.restore_counters()
            self._at_loop_end = self._at_loop_end or self._counters.save()

    def state(self) -> dict[str, Any]:
        counters = self._at_loop_end or self._counters.save()
        return {"position": self._position, "logs": self._reads.state(), "counters": json.dumps(counters)}

    def replay(self, state: dict[str, Any]) -> None:
        """Give the script the values of a state, if it has yet to reach its position."""
        if state["position"] > self._position:
            self._target, self._saved = state["position"], json.loads(state["counters"])
            self._reads.replay(state["logs"])

    def _on_mismatch(self, reason: str) -> None:
        if self.is_replaying and not self.has_diverged:
            self._counters.has_diverged = True
            print_warning(OTHER_RESULTS.format(reason))
