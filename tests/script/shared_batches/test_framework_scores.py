"""Tests that a framework's trainer gets the best score of the run, also if its skipped evaluations had other results."""

from __future__ import annotations

import os
import runpy
import time
from contextlib import chdir
from pathlib import Path
from typing import Any

import pytest

from grapevine.script.recovery.counters import Counters
from grapevine.script.shared_batches.best_model import ModelFiles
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


def save(steps: dict[str, int], *, is_skipping: bool) -> ModelFiles:
    """Write each file after its step."""
    step = 0
    files = ModelFiles(lambda: is_skipping, lambda: step)
    for name, step in steps.items():
        Path(name).parent.mkdir(exist_ok=True)
        with files.active(), open(name, "wb") as file:
            file.write(b"\0skipped" if is_skipping else b"\0step %d" % step)
        # The clock of the file system lags by some milliseconds, so a new file could look older than `files`.
        os.utime(name, (time.time() - (0 if is_skipping else 60),) * 2)
    return files


@pytest.mark.parametrize(
    ("run", "skipped", "content"),
    [
        ({"a/best.pt": 20, "a/last.pt": 30}, {"b/best.pt": 10, "b/last.pt": 30}, b"\0step 20"),
        ({"a/best.pt": 20, "a/last.pt": 30}, {"b/best.pt": 30, "b/last.pt": 30}, b"\0step 20"),
        ({"epoch3/model.pt": 30}, {"epoch1/model.pt": 10}, None),
        ({"a/best.pt": 20, "a/last.pt": 30}, {"b/best.pt": 10, "b/last.pt": 30, "c/last.pt": 30}, None),
    ],
    ids=["earlier best", "later best", "folder of another step", "ambiguous folder"],
)
def test_a_file_of_another_step_is_copied_only_from_the_corresponding_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: dict[str, int], skipped: dict[str, int], content: bytes | None
) -> None:
    warnings: list[str] = []
    monkeypatch.setattr("grapevine.channel.events.print_warning", warnings.append)
    with chdir(tmp_path):
        described = save(run, is_skipping=False).describe()
        save(skipped, is_skipping=True).repair(described, range(2, 40))
    name = next(iter(skipped))
    assert (tmp_path / name).read_bytes() == (content or b"\0skipped")
    assert any(name in each for each in warnings) == (content is None)
