"""Tests what the status and the page of each peer have about the best value and the patience, with real peers in virtual time."""

import asyncio
import json
from pathlib import Path

import pytest

from grapevine.monitoring.terminal.progress import BestProgress
from grapevine.monitoring.web.cluster_monitor import full_state
from tests.tasks.validation.test_validator import Running
from tests.virtual.trainer import in_virtual_time


@pytest.mark.slow
@in_virtual_time
async def test_the_patience_predicts_the_early_stop(tmp_path: Path) -> None:
    run = Running(algorithm="dpsgd", max_rounds=2000, early_stopping_patience=5, eval_steps=10, save=tmp_path / "net")
    running, peer = asyncio.create_task(run.rig.run()), run.peers[2]
    while not run.seen[2] or (shown := BestProgress.of([peer.status()])).patience_left != 3:
        await asyncio.sleep(0.1)
    state, seen, seconds = json.loads(full_state(peer.monitor)), [*run.seen[2]], peer.seconds()
    await running
    best = min(seen, key=lambda each: each.loss)
    assert shown[:2] == pytest.approx((best.loss, best.round))
    assert len(run.seen[0]) == len(seen) + 3
    assert shown.patience_seconds == pytest.approx(peer.seconds() - seconds, abs=0.5)
    assert state["progress"]["patience_left"] == 3
    assert state["test_curve"] == [pytest.approx([each.seconds, each.loss], abs=0.01) for each in seen]
