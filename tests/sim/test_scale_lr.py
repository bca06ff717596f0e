"""Tests the factor of the learning rate: it follows the noise of the steps, is the same on all peers, and is shown."""

from pathlib import Path
from typing import Any

import pytest
import torch
from rich.console import Console
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from grapevine import Task
from grapevine.assembly.planning import plan_of
from grapevine.monitoring.terminal.live import summary
from grapevine.options.plan import Workload
from grapevine.sim.simulate import simulate
from grapevine.sim.simulator import Simulation
from tests.daemon.rig import config
from tests.sim.test_weighting import trained


class Noise(Task):
    """The gradient is the mean of the batch, whose samples are independent noise."""

    def model(self) -> nn.Module:
        return nn.Linear(400, 1, bias=False)

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(torch.randn(4000, 400, generator=torch.Generator().manual_seed(0)), torch.zeros(4000))

    def test_data(self) -> Dataset[Any]:
        return TensorDataset(torch.zeros(2, 400), torch.zeros(2))

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.mean()


NOISE: dict[str, Any] = {"task": f"{__name__}:Noise", "optimizer": "adam", "chunk_seconds": 0.1, "max_rounds": 80}


def factors(**options: Any) -> list[float]:
    run = Simulation(config(**NOISE | options, eval_every=1e6))
    run.run()
    return [peer.totals.rate_factor for peer in run.peers]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, 2.0),
        ({"straggler": ("1=4x", "2=4x", "3=4x")}, 1.75 / 1.1875**0.5),
        pytest.param({"algorithm": "matcha"}, 2.0, marks=pytest.mark.nightly),
        ({"optimizer": "sgd", "scale_lr": True}, 2.0),
    ],
    ids=str,
)
def test_independent_steps_get_the_square_root_of_their_number_on_all_peers(
    options: dict[str, Any], expected: float
) -> None:
    found = factors(**options)
    assert found == pytest.approx([expected] * 4, rel=0.15)
    assert max(found) <= expected * 1.01
    assert max(found) == pytest.approx(min(found))


@pytest.mark.slow
def test_steps_that_agree_keep_the_rate_of_one_machine() -> None:
    steps, _ = trained(optimizer="adam")
    assert steps == pytest.approx(1.0, abs=0.01)


@pytest.mark.slow
def test_a_link_that_is_too_slow_to_average_the_steps_keeps_the_rate(tmp_path: Path) -> None:
    (scenario := tmp_path / "slow.toml").write_text("[network]\nlatency = 8\n")
    assert factors(scenario=str(scenario)) == pytest.approx([1.0] * 4, abs=0.1)


@pytest.mark.slow
def test_the_factor_reaches_the_optimizer_and_the_summary() -> None:
    options = NOISE | {"optimizer": "sgd", "eval_every": 1e6}
    moves, texts = [], []
    for scale_lr in (False, True):

        def measure(run: Simulation) -> None:
            start = Simulation(config(**options)).models()[0]
            moves.append(float((run.models().mean(0) - start).norm()))

        report = simulate(config(**options, scale_lr=scale_lr), on_end=measure)
        (console := Console(width=200, record=True)).print(summary(report, None))
        texts.append(console.export_text())
    shown = report["peers"][0]["mean_learning_rate_scale"]
    assert moves[1] / moves[0] == pytest.approx(shown, rel=0.1)
    assert shown > 1.5
    assert f"x {shown:.2f}" in texts[1]
    assert "--scale-lr" not in texts[0]


@pytest.mark.parametrize(
    ("options", "normalizes_steps", "is_on"),
    [
        ({}, True, True),
        ({"algorithm": "matcha", "partition": "dirichlet"}, True, True),
        ({}, False, False),
        ({"scale_lr": True, "closing": "barrier"}, False, True),
        ({"scale_lr": False}, True, False),
        ({"closing": "barrier"}, True, False),
        ({"partition": "dirichlet", "correct_drift": False}, True, False),
        ({"local_steps": 2, "scale_lr": True}, True, False),
        ({"algorithm": "ring-all-reduce"}, True, False),
    ],
)
def test_it_is_the_default_only_where_it_is_safe(options: dict[str, Any], normalizes_steps: bool, is_on: bool) -> None:
    assert bool(plan_of(config(**options), Workload(normalizes_steps=normalizes_steps)).scale_lr) == is_on
