"""Tests that a framework's trainer gets the best score of the run, also if its skipped evaluations had other results."""

from __future__ import annotations

import os
import runpy
import time
from contextlib import chdir
from pathlib import Path
from typing import Any

from grapevine.script.shared_batches.best_model import ModelFiles
from grapevine.script.shared_batches.counters import Counters
from tests.script.shared_batches.test_counters import Transfer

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


def test_a_best_model_that_is_saved_after_another_step_gets_the_file_of_the_run(tmp_path: Path) -> None:
    def save(folder: str, step: int, *, is_skipping: bool) -> ModelFiles:
        (tmp_path / folder).mkdir()
        files = ModelFiles(lambda: is_skipping, lambda: step)
        with files.active(), open(Path(folder, "best.pt"), "wb") as file:
            file.write(b"\0weights of step %d" % step)
        return files

    with chdir(tmp_path):
        described = save("train", 30, is_skipping=False).describe()
        os.utime("train/best.pt", (time.time() - 60,) * 2)
        save("train2", 10, is_skipping=True).repair(described, range(2, 40))
    assert (tmp_path / "train2" / "best.pt").read_bytes() == b"\0weights of step 30"
