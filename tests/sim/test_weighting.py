"""Tests the weighting `relative`: each sample has the same weight, and the mean model moves as far in a round as one machine in a step."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from torch import Tensor

from grapevine.sim.simulator import Simulation
from tests.daemon.rig import config
from tests.sim.test_slices import Bowl


class Slope(Bowl):
    """The gradient of each element is 1."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.sum(1).mean()


def trained(**options: Any) -> tuple[float, Simulation]:
    """Return how far the mean model has moved, in steps of one machine per round, and the run."""
    run = Simulation(config(task=f"{__name__}:Slope", lr=0.01, max_rounds=200, eval_every=1e6, **options))
    before = float(run.models().mean())
    run.run()
    return (before - float(run.models().mean())) / 0.01 / 200, run


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"chunks": 1},
        pytest.param({"optimizer": "adam"}, marks=pytest.mark.nightly),
        pytest.param({"algorithm": "matcha"}, marks=pytest.mark.nightly),
    ],
    ids=str,
)
def test_the_effective_learning_rate_stays_with_stragglers(options: dict[str, Any]) -> None:
    steps, run = trained(straggler=("0=4x", "1=2x"), **options)
    assert steps == pytest.approx(1.0, abs=0.06)
    per_sample = [peer.totals.weight / peer.totals.samples for peer in run.peers]
    assert max(per_sample) < 1.02 * min(per_sample)


@pytest.mark.slow
def test_a_lost_peer_does_not_raise_the_learning_rate(tmp_path: Path) -> None:
    (scenario := tmp_path / "crash.toml").write_text("[[crash]]\npeer = 2\nat = '0.5s'\n")
    assert trained(scenario=str(scenario))[0] == pytest.approx(1.0, abs=0.02)


@pytest.mark.slow
def test_a_fast_peer_has_at_most_twice_the_learning_rate() -> None:
    _, run = trained(straggler=("1=20x", "2=20x", "3=20x"))
    assert 1.9 < run.peers[0].totals.weight / 200 <= 2.0


@pytest.mark.parametrize(
    ("options", "weighting"),
    [
        ({}, "relative"),
        ({"algorithm": "matcha", "partition": "iid-fixed"}, "relative"),
        ({"weighting": "peers"}, "peers"),
        ({"partition": "own"}, "peers"),
        ({"local_steps": 2}, "peers"),
        ({"mix_gradients": "true"}, "peers"),
        ({"algorithm": "ring-all-reduce"}, "peers"),
    ],
)
def test_it_is_the_default_only_with_iid_data(options: dict[str, Any], weighting: str) -> None:
    assert config(**options).weighting == weighting
