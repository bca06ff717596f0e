"""Tests that neighbours average Adam's second moments with non-IID data (option --mix-moments)."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from grapevine import Task
from grapevine.gossip.core.algorithm import PeerState, SecondMoment
from grapevine.gossip.core.effects import Accumulated, Inbox
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing.formats import PlainMixing
from grapevine.gossip.mixing.moments import MAX_RATIO, MomentMixing
from grapevine.sim.simulator import Simulation
from grapevine.wire.compression import PIECE
from grapevine.wire.slice_header import Span
from grapevine_topology.schedule import make_plan
from tests.daemon.rig import config
from tests.gossip.lockstep import PlainSGD
from tests.sim.test_slices import D, Links


class Tug(Task):
    """The loss is the squared distance to a target. One of four peers has the target 8, and the others 0. So the optimum is 2."""

    def model(self) -> nn.Module:
        return nn.Embedding(1, D, _weight=torch.zeros(1, D))

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(torch.zeros(64, dtype=torch.long), 8 * (torch.arange(64) >= 48).long())

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs - targets[:, None]).square().mean()


class OwnAdam(Tug):
    def optimizer(self, parameters: Any, name: str, lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters.values(), lr, weight_decay=0.0)


TUG: dict[str, Any] = {
    "task": f"{__name__}:Tug",
    "partition": "sorted",
    "optimizer": "adam",
    "lr": 0.25,
    "max_rounds": 70,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "options"),
    [
        (0.0, {}),
        pytest.param(0.0, {"closing": "barrier", "wire_dtype": "bf16"}, marks=pytest.mark.nightly),
        pytest.param(0.0, {"algorithm": "matcha", "task": f"{__name__}:OwnAdam"}, marks=pytest.mark.nightly),
        (4.0, {}),
    ],
    ids=["fast", "barrier", "matcha", "slices"],
)
def test_adam_finds_the_optimum_of_all_data_only_with_common_moments(
    seconds: float, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two safeguards of slices slow this run down. The next test has them."""
    monkeypatch.setattr("grapevine.gossip.mixing.drift.QUANTIZED_ADAM_GAIN", 1.0)
    monkeypatch.setattr("grapevine.gossip.exchange.instability.ALARM_COSINE", -2.0)
    mixed, local = (Links(lambda i, j: seconds, **TUG | options, mix_moments=each) for each in (True, False))
    assert float(mixed.after.mean()) == pytest.approx(2.0, abs=0.15)
    assert float(local.after.mean()) < 1.0


@pytest.mark.slow
def test_the_safeguards_of_slices_leave_a_small_bias() -> None:
    """The alarm for instability rings in this run, and the drift correction is weaker with Adam."""
    assert float(Links(lambda i, j: 4.0, **TUG).after.mean()) == pytest.approx(2.0, abs=0.25)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"partition": "iid"},
        {"optimizer": "momentum"},
        {"local_steps": 2},
        {"mix_gradients": True},
        {"clipped_gossip": 1},
        {"wire_dtype": "top-k:0.1"},
    ],
    ids=lambda options: next(iter(options)),
)
def test_other_runs_send_no_moments(options: dict[str, Any]) -> None:
    assert Simulation(config(**TUG)).peers[0].algorithm.state.second_moments is not None
    assert Simulation(config(**TUG | options)).peers[0].algorithm.state.second_moments is None


def mixing_of(size: int, moments: list[SecondMoment]) -> MomentMixing:
    state, outliers = PeerState(0, 2, x := torch.ones(size), PlainSGD(x, 0.1), 1, "peers"), Outliers()
    return MomentMixing(state, outliers, PlainMixing(state, outliers), lambda: moments)


def test_the_moments_of_a_slice_move_towards_the_neighbours_after_their_bias_correction() -> None:
    """The neighbour has taken fewer steps, and none for the second parameter. The last ten elements are buffers."""
    first, size, generator = PIECE + 100, PIECE + 1010, torch.Generator().manual_seed(0)
    own, theirs = (10 ** (-2 * torch.rand(length, generator=generator)) for length in (size - 10, first))
    span, before = Span(7, size - 3, size), own.clone()
    mixing = mixing_of(
        size, [SecondMoment(0, first, own[:first], 0.5), SecondMoment(first, size - 10, own[first:], 0.5)]
    )
    payload = mixing_of(size, [SecondMoment(0, first, theirs, 0.1)]).encode({0: span})[0]
    assert mixing.encode({1: span})[1].nbytes == payload.nbytes == mixing.num_bytes(span)
    done = Accumulated(torch.zeros(0), 0, 0, 0.0, (), "")
    assert mixing.mix_(make_plan(0, 0, {1: 0.25}), Inbox({1: payload}), done, spans={1: span}).num_received == 1
    before[7:first].lerp_(5 * theirs[7:], 0.25)
    torch.testing.assert_close(own, before, rtol=0.06, atol=0)
    assert torch.equal(own[:7], before[:7])
    assert torch.equal(own[first:], before[first:])


def test_a_corrupt_moment_has_a_bounded_effect() -> None:
    own, span = torch.ones(10), Span.whole(10)
    mixing = mixing_of(10, [SecondMoment(0, 10, own, 1.0)])
    payload = mixing.encode({1: span})[1]
    payload[:4].view(torch.float32)[0] = 1e8  # the scale of the block
    mixing.mix_(make_plan(0, 0, {1: 0.5}), Inbox({1: payload}), Accumulated(torch.zeros(0), 0, 0, 0.0, (), ""))
    assert own.tolist() == [(1 + MAX_RATIO) / 2] * 10
