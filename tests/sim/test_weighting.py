"""Tests the weighting `relative`: each sample has the same weight, and the mean model moves as far in a round as one machine in a step."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from grapevine.monitoring.report.observation import model_of
from grapevine.sim.simulator import Simulation
from tests.daemon.rig import config
from tests.sim.test_slices import Bowl


class Slope(Bowl):
    """The gradient of each element is 1."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.sum(1).mean()


def trained(**options: Any) -> tuple[float, Simulation]:
    """Return how far the run's model has moved, in steps of one machine per round, and the run."""
    run = Simulation(
        config(**{"task": f"{__name__}:Slope", "lr": 0.01, "max_rounds": 200, "eval_every": 1e6, **options})
    )
    before = float(run.models().mean())
    run.run()
    return (before - float(model_of(run.models(), run.weights(), None).mean())) / 0.01 / 200, run


def weights_of_samples(run: Simulation) -> list[float]:
    """Return the weight of a sample of each peer, relative to the largest one."""
    weights = [peer.totals.weight / peer.totals.samples for peer in run.peers]
    return [weight / max(weights) for weight in weights]


#: The links are fast, so that every edge exchanges whole models.
FAST: dict[str, Any] = {"chunk_seconds": 0.1}
MOST_ARE_SLOW: dict[str, Any] = {"peers": 6, "straggler": [f"{peer}=4x" for peer in range(1, 6)], **FAST}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"straggler": ("0=4x", "1=2x")},
        MOST_ARE_SLOW,
        MOST_ARE_SLOW | {"max_staleness": 0},
        MOST_ARE_SLOW | {"algorithm": "ring-all-reduce"},
        *(
            pytest.param(MOST_ARE_SLOW | each, marks=pytest.mark.nightly)
            for each in (
                {"optimizer": "adam", "scale_lr": False},
                {"algorithm": "matcha"},
                {"algorithm": "sync-sgd"},
                {"algorithm": "choco-sgd"},
                {"mix_gradients": True},
            )
        ),
    ],
    ids=str,
)
def test_each_sample_counts_the_same_and_the_learning_rate_stays(options: dict[str, Any]) -> None:
    steps, run = trained(**options)
    assert steps == pytest.approx(1.0, abs=0.06)
    assert min(weights_of_samples(run)) > 0.95


@pytest.mark.slow
def test_a_batch_that_is_several_rounds_late_counts_less_and_the_learning_rate_stays() -> None:
    steps, run = trained(chunks=1, straggler=("0=4x", "1=2x"), **FAST)
    assert steps == pytest.approx(1.0, abs=0.06)
    assert weights_of_samples(run) == pytest.approx([1 / 4, 1 / 2, 1, 1], abs=0.06)


class Signs(Bowl):
    """The gradient is 1 for the first half of the samples, and -1 for the second half."""

    def train_data(self) -> TensorDataset:
        return TensorDataset(torch.zeros(64, dtype=torch.long), (torch.arange(64) >= 32).long())

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs.sum(1) * (1 - 2 * targets)).mean()


@pytest.mark.slow
@pytest.mark.parametrize(("weighting", "late_weight"), [("samples", 1), ("relative", 1 / 4)])
def test_the_ring_gives_a_late_batch_less_weight(weighting: str, late_weight: float) -> None:
    """The straggler has the gradient -1, and contributes a batch to every fourth round."""
    options = {"peers": 2, "partition": "sorted", "straggler": "1=3.99x", "chunks": 1, "weighting": weighting}
    steps, _ = trained(task=f"{__name__}:Signs", algorithm="ring-all-reduce", **options, **FAST)
    assert steps == pytest.approx((3 + (1 - late_weight) / (1 + late_weight)) / 4, abs=0.03)


@pytest.mark.slow
def test_on_a_slow_link_a_fast_peer_keeps_its_rate_and_the_model_of_the_run(tmp_path: Path) -> None:
    (scenario := tmp_path / "slow.toml").write_text("[network]\nlatency = 0.01\nbandwidth = '0.1kB/s'\n")
    steps, run = trained(peers=2, straggler="1=4x", scenario=str(scenario), **FAST)
    assert steps == pytest.approx(1.0, abs=0.1)
    assert run.peers[0].totals.weight / 200 < 1.1
    assert run.peers[0].totals.bottleneck is not None
    assert run.peers[0].totals.bottleneck.momentum == 0


@pytest.mark.slow
def test_a_quarantined_fast_peer_does_not_outweigh_the_healthy_ones(tmp_path: Path) -> None:
    (scenario := tmp_path / "fault.toml").write_text("[[fault]]\npeer = 0\ninput_scale = 255\n")
    run = Simulation(config(**MOST_ARE_SLOW, scenario=str(scenario), max_rounds=40, eval_every=1e6))
    run.run()
    faulty, *healthy = (peer.algorithm.state for peer in run.peers)
    assert run.peers[0].coordination.members.own.is_quarantined
    assert all(faulty.model_mass < 0.6 * state.model_mass for state in healthy)
    assert [state.relative_weight(2) for state in healthy] == pytest.approx([1.0] * 5, abs=0.1)


@pytest.mark.slow
def test_a_lost_peer_does_not_raise_the_learning_rate(tmp_path: Path) -> None:
    (scenario := tmp_path / "crash.toml").write_text("[[crash]]\npeer = 2\nat = '0.5s'\n")
    assert trained(scenario=str(scenario))[0] == pytest.approx(1.0, abs=0.02)


@pytest.mark.slow
def test_a_fast_peer_has_at_most_twice_the_learning_rate() -> None:
    _, run = trained(**MOST_ARE_SLOW)
    state = run.peers[0].algorithm.state
    assert state.relative_weight(state.batch_size) == pytest.approx(2.0, abs=0.01)
    assert state.relative_weight(3 * state.batch_size) == 2.0


@pytest.mark.parametrize(
    ("options", "weighting"),
    [
        ({}, "relative"),
        ({"algorithm": "matcha", "partition": "iid-fixed"}, "relative"),
        ({"weighting": "peers"}, "peers"),
        ({"partition": "own"}, "peers"),
        ({"local_steps": 2}, "samples"),
        ({"mix_gradients": "true"}, "relative"),
        ({"algorithm": "ring-all-reduce"}, "relative"),
        ({"algorithm": "ring-all-reduce", "partition": "sorted"}, "peers"),
        ({"algorithm": "diloco"}, "samples"),
    ],
)
def test_it_is_the_default_only_with_iid_data(options: dict[str, Any], weighting: str) -> None:
    assert config(**options).weighting == weighting
