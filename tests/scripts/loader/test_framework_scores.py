"""Tests that a framework's trainer gets the best score of the run, also if its skipped evaluations had other results."""

import runpy
from pathlib import Path
from typing import Any

from grapevine.scripts.runtime.recovery.counters import Counters
from tests.scripts.loader.test_counters import Transfer

FRAMEWORK = """
class Stopper:
    def __init__(self):
        self.best_epoch, self.wait_count, self.compare = 0, 0, max


class Trainer:
    def __init__(self):
        self.best_fitness, self.file_offset, self.callbacks = None, 0, [Stopper()]

    def fit(self, scores, at_start, at_end):
        at_start()
        stopper = self.callbacks[0]
        for epoch, score in enumerate(scores):
            self.file_offset += len(str(score))
            stopper.wait_count += 1
            if self.best_fitness is None or score > self.best_fitness:
                self.best_fitness, stopper.best_epoch, stopper.wait_count = score, epoch, 0
        at_end()
        return [self.best_fitness, stopper.best_epoch, stopper.wait_count, self.file_offset]
"""


def test_scores_are_restored_but_no_other_numbers_of_a_framework(tmp_path: Path) -> None:
    (file := tmp_path / "site-packages" / "framework.py").parent.mkdir()
    file.write_text(FRAMEWORK)
    trainer, transfer = runpy.run_path(str(file))["Trainer"], Transfer()

    def fit(scores: list[float]) -> Any:
        counters = Counters()
        return trainer().fit(scores, counters.observe, lambda: transfer(counters))

    assert [fit(scores) for scores in ([0.1, 0.2, 0.7, 0.6], [0.25] * 4)] == [[0.7, 2, 1, 12], [0.7, 2, 1, 16]]
