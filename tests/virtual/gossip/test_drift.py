"""Tests the drift correction with the daemons of scripts, whose data pull their models towards different points."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState
from grapevine.gossip.core.effects import ModelPair
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing.drift import DriftCorrection
from grapevine.gossip.mixing.slice_mixing import NO_WORK
from grapevine.sim.simulator import _NoOptimizer
from grapevine.wire.slice_header import SliceHeader, Span
from grapevine_topology.schedule import make_plan
from grapevine_topology.stability import DECAY
from tests.virtual.gossip.cluster import Fault, Plan, Result, simulate
from tests.virtual.gossip.oracles import common_model
from tests.virtual.gossip.script import Problem

PEERS, SITES = 4, {"algorithm": "dpsgd", "partition": "own", "topology": "ring"}


def gradient(peer: int, step: int, weights: Tensor) -> Tensor:
    """The losses have different curvatures, so models that drift apart also miss the optimum, which is 3."""
    return (2 * (weights - 5) if peer == 0 else weights - 5 / 3) / 2


def train(faults: tuple[Fault, ...] = (), steps: int = 40, **options: Any) -> Result:
    return simulate(Plan(Problem(torch.ones(10), gradient, lr=0.3), SITES | options, faults, PEERS, steps))


def error(result: Result) -> float:
    return float((common_model(result, range(PEERS)) - 3).abs().max())


@pytest.mark.slow
def test_scripts_find_the_optimum_of_all_data() -> None:
    assert error(train()) < 0.01 < 0.02 < error(train(correct_drift=False))


@pytest.mark.nightly
def test_a_restarted_site_learns_its_correction_again() -> None:
    """The share of its earlier process first moves the optimum by about 1, and then decays."""
    assert error(train((Fault("kill", 0, 5, 0.5),), steps=160)) < 0.07


@pytest.mark.slow
def test_a_resumed_run_learns_its_corrections_again(tmp_path: Path) -> None:
    saving: dict[str, Any] = {"checkpoint": str(tmp_path), "checkpoint_every": 1000}
    assert not train(tuple(Fault("stop", peer, 10, delay=0.1) for peer in range(PEERS)), **saving).finished
    assert error(result := train(**saving)) < 0.01
    assert all(min(each.samples) >= 9 for each in result.scripts)


class End:
    """The correction of a script with one parameter and one buffer."""

    def __init__(self) -> None:
        self.state = PeerState(
            0, 2, torch.zeros(2), _NoOptimizer(), 1, "peers", has_script=True, num_params=1, drift_gain=0.5
        )
        self.outliers = Outliers()
        self.drift, self.plan = DriftCorrection(self.state, self.outliers), make_plan(0, 0, {1: 0.5})
        self.exchange(0.5)
        assert self.step() == 0  # the first exchange of an edge does not count

    def exchange(self, remote_gain: float, staleness: int = 0) -> None:
        own = SliceHeader(0, 2, False, 8, 8, 2, 2, False, drift_gain=self.drift.proposal(1, Span.whole(2)))
        self.drift.agree(
            {1: ModelPair(torch.zeros(2), torch.ones(2), 0.5, staleness, own, own._replace(drift_gain=remote_gain))}
        )
        self.drift.add(1, 0, torch.ones(2), 0.5)

    def step(self, rate: float = 1.0, samples: int = 1) -> float:
        """Return the change of the parameter."""
        self.drift.begin_round(self.plan)
        self.state.params.zero_()
        self.drift.apply_(self.plan, NO_WORK._replace(num_samples=samples, learning_rate=rate))
        assert not self.state.params[1]
        return float(self.state.params[0])


@pytest.mark.slow
@pytest.mark.parametrize(("remote", "change"), [(0.25, 0.125), (9.0, 0.25), (-1.0, 0.0), (float("nan"), 0.0)])
def test_a_neighbor_can_only_lower_the_gain(remote: float, change: float) -> None:
    (end := End()).exchange(remote)
    assert end.step() == change


@pytest.mark.slow
def test_the_distance_to_a_peer_that_is_behind_does_not_count() -> None:
    (end := End()).outliers.exempt.add(1)
    end.exchange(0.5)
    assert end.step() == 0


def test_the_correction_falls_with_the_rate_of_a_script_but_never_rises() -> None:
    (end := End()).exchange(0.5)
    changes = end.step(), end.step(0.0, samples=0), end.step(0.1), end.step(1.0)
    assert changes == pytest.approx((0.25, 0.25 * DECAY, 0.025 * DECAY**2, 0.025 * DECAY**3))


def test_a_late_edge_of_a_periodic_graph_gets_the_gain_of_its_period() -> None:
    for staleness, gain in ((0, 0.5), (1, 0.5 / 3)):
        end = End()
        for _ in range(2):
            end.drift.begin_round(make_plan(0, 0, {2: 0.5}))
        end.exchange(0.5, staleness)
        assert end.drift.proposal(1, Span.whole(2)) == gain


def test_rare_exchanges_get_a_smaller_gain_and_then_need_no_memory() -> None:
    (end := End()).exchange(0.5)
    for _ in range(8):
        end.step()
    assert end.drift.proposal(1, Span(0, 1, 2)) == 0.5 / 16
    for _ in range(460):
        end.step()
    end.exchange(0.5)
    assert end.drift._m is None
