"""Tests that a task with Muon and AdamW trains like a plain loop that steps both, and their schedulers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from torch import optim
from torch.optim.lr_scheduler import ExponentialLR, LinearLR

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.sim.simulator import Simulation
from grapevine.training.task import Task
from tests.training.conformance import tasks
from tests.training.conformance.compare import (
    assert_same,
    exported_file,
    file_of,
    plain_file,
    settings_of,
    simulated_file,
    train,
)
from tests.training.conformance.idioms import Params

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not hasattr(optim, "Muon"), reason="torch 2.9 has added Muon")]


def muon_and_adamw(params: Params, lr: float) -> tuple[optim.Optimizer, optim.Optimizer]:
    """Muon rounds to bfloat16, which would amplify the difference between a fused AdamW and another one."""
    matrices, others = ([each for each in params.values() if (each.ndim == 2) == wanted] for wanted in (True, False))
    return optim.Muon(matrices, lr), optim.AdamW(others, lr / 2, fused=True)


class Scheduled(tasks.Classifier):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        muon, adamw = muon_and_adamw(params, lr)
        return [(muon, LinearLR(muon, 0.25, total_iters=5)), (adamw, ExponentialLR(adamw, 0.9))]


class Clipped(Scheduled, tasks.Clipped):
    pass


class Bfloat16(Scheduled, tasks.Bfloat16):
    pass


class Experts(Scheduled, tasks.Experts):
    pass


class OneInHook(tasks.Classifier):
    """Grapevine steps one scheduler, and the task the other one."""

    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        muon, adamw = muon_and_adamw(params, lr)
        self.decay = ExponentialLR(adamw, 0.5)
        return [(muon, LinearLR(muon, 0.25, total_iters=5)), adamw]

    def before_optimizer_step(self, params: Params) -> None:
        self.decay.step()


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("task", [Scheduled, Clipped, Bfloat16, Experts, OneInHook])
async def test_one_peer_equals_a_plain_loop_also_after_a_resume(task: type[Task], tmp_path: Path) -> None:
    settings = settings_of(task, 1, checkpoint=tmp_path)
    expected = plain_file(settings)
    assert_same(simulated_file(settings_of(task, 1)), expected, "simulate")
    await train(settings_of(task, 1, checkpoint=tmp_path, max_rounds=3))
    (peer,) = await train(settings)
    assert peer.resumed
    assert_same(file_of(peer), expected, "a resume")
    assert_same(exported_file(settings), expected, "export")


@pytest.mark.parametrize("algorithm", [name for name in sorted(ALGORITHMS) if not ALGORITHMS[name].plain_sgd])
def test_every_algorithm_steps_both_optimizers(algorithm: str) -> None:
    steps = 2 if algorithm in ("slowmo", "diloco", "noloco") else None
    simulation = Simulation(
        settings_of(Scheduled, 4, algorithm=algorithm, closing=None, chunks=None, local_steps=steps)
    )
    start = simulation.models().mean(0)
    simulation.run()
    assert simulation.failure is None
    assert simulation.peers[0].algorithm.state.plan.workload.normalizes_steps
    for name, change in simulation.replica.model.layout.views(simulation.models().mean(0) - start).items():
        assert change.abs().max() > 1e-3, name
