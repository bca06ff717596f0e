"""Tests the second process of the simulator, which computes gradients in advance.

The results must be exactly the same as without it. If the process ends, the simulation must continue alone.
"""

from __future__ import annotations

import os
import random
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from grapevine.sim import prefetching as module
from grapevine.sim.prefetching import MAX_FINISHED, GradientRequest, start_prefetcher
from grapevine.sim.simulator import Simulation
from grapevine.training.chunk import Chunk, LocalGradientWorker
from grapevine.training.data import Indices
from grapevine.training.flat import FlatModel
from grapevine.training.task import Task, build_model, load_task
from tests.daemon.rig import config
from tests.training.test_gradient_process import run_in_new_process

DIM = 50_826


def check_the_second_process() -> None:
    """Request gradients from a second process. They must have the same bits as those of this process."""
    torch.set_num_threads(1)
    task = load_task("digits")
    data = task.train_data()
    module.is_useful = lambda task: True
    prefetcher = start_prefetcher(task, build_model(task, 0), data)
    assert prefetcher is not None
    gradient_worker = LocalGradientWorker(task, FlatModel(build_model(task, 0)), data)
    rng = np.random.default_rng(0)
    requests = []
    for _ in range(3 * MAX_FINISHED):
        params, indices = torch.from_numpy(rng.normal(0, 0.1, DIM)).float(), rng.integers(0, 1437, rng.integers(1, 17))
        requests.append((prefetcher.request(params, indices), params, indices))
    for request, *_ in requests[1::3]:
        prefetcher.drop(request)
    num_ahead = 0
    for request, params, indices in requests[::3]:
        prefetcher._collect(60.0)  # wait for the gradient that is being computed
        found = prefetcher.take(request)
        if found is not None:
            num_ahead += 1
            gradient_worker.load(params)
            expected = gradient_worker.compute(indices)
            assert torch.equal(found.gradient, expected.gradient)
            assert found[1:] == expected[1:]
    assert num_ahead > 0
    for request, *_ in requests[2::3]:
        prefetcher.drop(request)

    assert prefetcher._process is not None
    os.kill(prefetcher._process.pid, signal.SIGKILL)
    assert "killed" in prefetcher._process._exit_reason()  # this waits for its end
    left = [prefetcher.request(torch.zeros(DIM), np.arange(16)) for _ in range(10)]
    assert [prefetcher.take(request) for request in left][-1] is None, "the simulation continues alone"
    assert prefetcher._process is None


@pytest.mark.slow
@pytest.mark.processes
def test_the_second_process_computes_the_same_bits_and_the_simulation_continues_without_it() -> None:
    run_in_new_process(check_the_second_process)


class FakePrefetcher:
    """Replaces the second process. It computes gradients in this process, and reports some of them as not finished, at random."""

    def __init__(self, task: Task, model: nn.Module, data: Dataset[Any]) -> None:
        self.gradient_worker = LocalGradientWorker(task, FlatModel(model), data)
        self.chance = random.Random(0)
        self.taken = self.dropped = self.under_way = 0

    def request(self, params: Tensor, indices: Indices) -> GradientRequest:
        self.under_way += 1
        request = GradientRequest(params, indices)
        self.gradient_worker.load(params)
        chunk = self.gradient_worker.compute(indices)
        request.chunk = Chunk(chunk.gradient.clone(), *chunk[1:])
        return request

    def take(self, request: GradientRequest) -> Chunk | None:
        self.under_way -= 1
        late = self.chance.random() < 0.3
        self.taken += not late
        return None if late else request.chunk

    def drop(self, request: GradientRequest) -> None:
        self.under_way -= 1
        self.dropped += 1

    def close(self) -> None:
        assert self.under_way == 0


@pytest.mark.parametrize("in_flight", ["carry", "redo", "drain"])
def test_a_simulation_with_a_prefetcher_has_the_same_result(in_flight: str, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = config(task="digits", peers=4, max_rounds=10, closing="first", scenario="exp", in_flight=in_flight)
    monkeypatch.setattr("grapevine.sim.simulator.start_prefetcher", lambda *_: None)
    alone = Simulation(settings)
    alone.run()
    monkeypatch.setattr("grapevine.sim.simulator.start_prefetcher", FakePrefetcher)
    helped = Simulation(settings)
    helped.run()
    assert torch.equal(alone.models(), helped.models())
    assert alone.curve == helped.curve
    prefetcher = helped._prefetcher
    assert isinstance(prefetcher, FakePrefetcher)
    assert prefetcher.taken > 0
    assert prefetcher.dropped > 0


def test_no_second_process_starts_while_other_processes_use_the_cores(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    torch.set_num_threads(1)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(2))
    monkeypatch.setattr(module, "LOAD", load := tmp_path / "loadavg")
    load.write_text("0.50 0.40 0.30 1/200 1234")
    assert module.is_useful(load_task("digits"))
    load.write_text("0.50 0.40 0.30 2/200 1234")
    assert not module.is_useful(load_task("digits"))


def test_tasks_that_are_not_repeatable_have_no_second_process() -> None:
    task = load_task("digits")
    assert task.repeatable
    task.repeatable = False  # type: ignore[misc]
    assert not module.is_useful(task)
