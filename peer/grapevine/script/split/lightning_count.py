"""Corrects how many batches Lightning has counted in an epoch. Lightning validates when this count reaches the length of the loader, so
a machine that has skipped batches would leave out a validation."""

from __future__ import annotations

import traceback
from typing import Final

#: Lightning counts each batch at these stages.
STAGES: Final = ("ready", "started", "processed", "completed")


def add_to_count(num_batches: int) -> bool:
    """Add so many batches to the count of the Lightning loop that has called this function. Return False if there is no such loop."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_qualname == "_TrainingEpochLoop.advance":
            try:
                counts, fetcher = frame.f_locals["self"].batch_progress.current, frame.f_locals["data_fetcher"]
                new = [(counts, stage, getattr(counts, stage)) for stage in STAGES] + [
                    (fetcher, "fetched", fetcher.fetched)
                ]
            except (AttributeError, KeyError):  # an unknown version
                return False
            for owner, name, count in new:
                setattr(owner, name, count + num_batches)
            return True
    return False
