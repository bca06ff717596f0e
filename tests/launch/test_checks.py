"""Tests the checks before `grapevine up` starts any process."""

from __future__ import annotations

import pytest
from torch import nn

from grapevine.launch.tasks.up import check
from grapevine.options.config import validated
from grapevine.training.tasks.digits import DigitsMLP


class Normed(DigitsMLP):
    """A task with BatchNorm, and the default options of another one: 8 parts of a batch of 16 samples."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))


@pytest.mark.parametrize(("options", "warns"), [({}, True), ({"chunks": 1}, False), ({"batch_size": 128}, False)])
def test_batches_are_too_small_for_batch_norm(
    options: dict[str, int], warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    task = f"{__name__}:Normed"
    check(
        validated({"task": task, "algorithm": "ring-all-reduce", "peers": 2, "batch_size": 16, "chunks": 8, **options})
    )
    assert ("add --chunks 1" in caplog.text) == warns
