"""Tests how much of the training time the evaluations of the training loss take."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import safe_open
from torch import Tensor

from grapevine.balancing.evaluation_pace import SHARE
from grapevine.system.event_loop import cancel_and_wait
from grapevine.tasks.launch.last_model import LastModel
from grapevine.tasks.loss_watch import watch_loss
from tests.virtual.hosts import Blobs, hosts
from tests.virtual.trainer import in_virtual_time

SAMPLES, SECONDS = 400, 45.0


class SlowToEvaluate(Blobs):
    """An evaluation of SAMPLES samples takes `seconds`."""

    seconds, eval_batch_size = 0.0, 20

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if not torch.is_grad_enabled():
            loop: Any = asyncio.get_running_loop()
            loop._now += self.seconds * len(targets) / SAMPLES
        return super().loss(outputs, targets)


@pytest.mark.parametrize(("seconds", "first_at"), [(0.8, 0.0), (2.0, 2.0 / SHARE)])
@in_virtual_time
async def test_the_curve_keeps_its_share_of_the_time_from_the_start(
    seconds: float, first_at: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options: dict[str, Any] = {"peers": 1, "eval_samples": SAMPLES, "eval_steps": 0, "max_rounds": 10**6}
    async with hosts(tmp_path, task=f"{__name__}:SlowToEvaluate", max_seconds=SECONDS, **options) as cluster:
        monkeypatch.setattr(SlowToEvaluate, "seconds", seconds)
        times: list[float] = []
        watch = watch_loss(cluster.current[0].peer, lambda outcome, loss: times.append(outcome.seconds))
        watching = asyncio.create_task(watch)
        (ended,) = await cluster.results()
        watching.cancel()
    assert ended.report["stop_reason"] == "45 s are over"
    expected = [first_at + i * seconds / SHARE for i in range(1 + int((SECONDS - first_at) * SHARE / seconds))]
    assert times == pytest.approx(expected, abs=1.5)


@pytest.mark.parametrize("algorithm", ["shared-batch", "dpsgd"])
@in_virtual_time
async def test_a_recent_model_is_kept_before_the_first_slow_evaluation(
    algorithm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options: dict[str, Any] = {"peers": 2, "eval_samples": SAMPLES, "eval_steps": 0, "max_rounds": 10**6}
    async with hosts(tmp_path, task=f"{__name__}:SlowToEvaluate", algorithm=algorithm, **options) as cluster:
        monkeypatch.setattr(SlowToEvaluate, "seconds", 5.0)
        peers, losses = [each.peer for each in cluster.current.values()], list[float]()
        watches = (watch_loss(each, lambda _, loss: losses.append(loss), LastModel(tmp_path / "net")) for each in peers)
        watching = [*map(asyncio.create_task, watches)]
        for _ in range(2):
            await asyncio.sleep(8.0)
            rounds = peers[0].runner.master.rounds
            await asyncio.sleep(2.0)
            with safe_open(tmp_path / ".net.last", "pt") as file:
                assert int(file.metadata()["rounds"]) >= rounds > 0
        await cancel_and_wait(watching)
    assert not losses
