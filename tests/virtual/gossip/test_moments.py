"""Tests the daemons of scripts that average Adam's second moments."""

from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from grapevine.channel.shared_memory import make_vector_file, take_vector
from grapevine.sites.channel.gossip import MOMENT_PARTS, PhaseModel, StepsReport
from grapevine.sites.daemon.shared_moments import SharedMoments
from tests.virtual.gossip.cluster import Fault, Plan, simulate
from tests.virtual.gossip.oracles import common_model
from tests.virtual.gossip.script import STEP_SECONDS, Problem


def tug(factor: float = 1.0) -> Problem:
    """Peer 2 has the target 6, and the other two 0. So the optimum is 2. `factor` multiplies the gradients of peer 0."""

    def gradient(peer: int, step: int, weights: Tensor) -> Tensor:
        return (weights - 6 * (peer == 2)) * (factor if peer == 0 else 1.0)

    return Problem(torch.ones(10), gradient, lr=0.15, momentum=0.5, is_adam=True)


SITES: dict[str, Any] = {"algorithm": "dpsgd", "partition": "own", "mixing_order": "step-first"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "error"),
    [
        pytest.param({"closing": "barrier"}, 0.25, marks=pytest.mark.nightly),
        pytest.param({"algorithm": "matcha", "wire_dtype": "int8"}, 0.6, marks=pytest.mark.nightly),
        ({"mixing_order": "auto"}, 0.25),
    ],
    ids=["barrier", "matcha", "with-gradients"],
)
def test_adam_finds_the_optimum_of_all_data(options: dict[str, Any], error: float) -> None:
    weights = common_model(simulate(Plan(tug(), SITES | options, steps=80, slowness={1: 1.6})), range(3))
    assert (weights - 2).abs().max() < error


@pytest.mark.slow
def test_with_local_moments_the_majority_wins() -> None:
    assert common_model(simulate(Plan(tug(), SITES | {"mix_moments": False}, steps=80)), range(3)).max() < 1.2


@pytest.mark.nightly
def test_on_slow_links_the_drift_correction_does_not_replace_them() -> None:
    problem, bandwidth = replace(tug(), first=torch.ones(4000)), 4 * 4000 / (8 * STEP_SECONDS)
    plans = (
        Plan(problem, SITES | {"mixing_order": "auto", "mix_moments": each}, steps=80, bandwidth=bandwidth)
        for each in (True, False)
    )
    mixed, local = (common_model(simulate(plan), range(3)).mean() for plan in plans)
    assert local < 0.5 < 1.5 < mixed < 2.5


@pytest.mark.slow
def test_a_restarted_site_gets_the_common_moments_again() -> None:
    plan = Plan(tug(), SITES, [Fault("kill", 2, 10, 1.0)], steps=100)
    assert (common_model(simulate(plan), range(3)) - 2).abs().max() < 0.3


@pytest.mark.slow
def test_the_moments_of_a_faulty_peer_stay_there() -> None:
    result = simulate(Plan(tug(255.0), SITES, steps=30))
    common_model(result, range(3))
    assert result.finished[0].second.min() > 1e4
    assert max(result.finished[1].second.max(), result.finished[2].second.max()) < 30


@pytest.mark.slow
def test_one_spike_causes_no_quarantine_and_stays_local(caplog: pytest.LogCaptureFixture) -> None:
    def gradient(peer: int, step: int, weights: Tensor) -> Tensor:
        return (weights - 6 * (peer == 2)) * (1e4 if (peer, step) == (0, 20) else 1.0)

    problem = Problem(torch.ones(10), gradient, lr=0.05, momentum=0.9, is_adam=True)
    result = simulate(Plan(problem, SITES, steps=110))
    assert "quarantine" not in caplog.text
    assert max(result.finished[1].second.max(), result.finished[2].second.max()) < 100 * 30


class Site:
    """The daemon's moments of a model with one element in each part."""

    def __init__(self) -> None:
        path = make_vector_file(1)
        self.moments = SharedMoments(PhaseModel("", MOMENT_PARTS, MOMENT_PARTS, "", "", moments_path=str(path)))
        self.shared, self.mixed = take_vector(path, 1), self.moments.second_moments()[0].values[3:4]

    def report(self, value: float, weight: float = 1.0, *, gives: bool = True) -> float | None:
        """Return the value that the script must load, if any."""
        self.shared.fill_(value)
        self.moments.take(StepsReport(steps=3 + MOMENT_PARTS, gradient_norm=1.0), weight)
        if gives:
            self.moments.give()
        return self.shared.item() if self.moments.end_request() else None


def test_the_mixing_during_a_step_and_the_step_both_count_once() -> None:
    site = Site()
    assert site.report(8.0, 0.25) == 8
    site.mixed.add_(2)
    assert site.report(9.0, gives=False) is None
    site.moments.give()  # for a report without moments
    assert not site.moments.end_request()
    assert site.report(10.0) == 12
    assert site.report(16.0, 0.25) == 13


def test_a_moment_stays_positive_and_finite() -> None:
    site = Site()
    site.report(100.0)
    site.mixed.fill_(30)
    assert site.report(50.0) == 30
    assert site.report(torch.inf) is None
    assert site.mixed.item() == 30
