"""Tests how processes of one machine add up their gradients in memory."""

import asyncio
import threading
from typing import Any, cast

import pytest
import torch
from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan, weighted_mean
from grapevine.daemon import step_driver as stepping
from grapevine.daemon.step_driver import StepDriver
from grapevine.shared_batch.steps import Steps


async def test_a_process_that_leaves_does_not_stop_the_sum_of_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    compute, neighbors, sums = weighted_mean, dict[int, StepDriver](), dict[int, Tensor]()
    loop, has_begun, may_end = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def slow_mean(*args: Any) -> Tensor:
        loop.call_soon_threadsafe(has_begun.set)
        assert may_end.wait(100)
        return compute(*args)

    monkeypatch.setattr(stepping, "weighted_mean", slow_mean)
    close = AllReducePlan(0, 0, {0: 1.0, 1: 3.0}, (2,), (4, 0), "fp32")
    for slot in range(3):
        one = StepDriver(Steps(slot), cast(Any, None), cast(Any, None), neighbors)
        one._vector = torch.full((4,), float(slot))
        monkeypatch.setattr(one.steps, "transferred", lambda _, total, *__, slot=slot: sums.update({slot: total}))
    tasks = [asyncio.create_task(one._sum(close)) for one in neighbors.values()]
    await has_begun.wait()
    tasks[2].cancel()
    await asyncio.wait([tasks[2]])
    may_end.set()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert {slot: total.tolist() for slot, total in sums.items()} == {0: [0.75] * 4, 1: [0.75] * 4}
