"""Tests CHOCO-SGD (Koloskova, Stich, Jaggi 2019, arXiv 1902.00340) against its paper: algorithm 2, and the claim about error feedback.

Error feedback means that a peer sends later what the compression has omitted. So the result is as accurate as without compression. For
this, each peer keeps copies of its neighbours' models, called replicas. test_wire.py tests them with dropped exchanges and restarts.
"""

import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms.choco_sgd import ChocoSGD
from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.core.algorithm import Algorithm, PeerState
from grapevine.gossip.mixing.formats import RoundedMixing
from tests.gossip.lockstep import LockstepHost
from tests.gossip.test_contract import params, run_rounds, schedule_of
from tests.gossip.test_paper_qg_dsgdm import OPTIMUM
from tests.gossip.test_papers import mixing_matrix, quadratic
from tests.gossip.test_wire import decoded, spread

pytestmark = pytest.mark.slow

N, D = 8, 40
TARGETS = params(7, N, D)


def gradient(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
    """Return the gradient of 4 samples for the loss 0.5 ||x - c_i||^2. The target c_i is different on each peer i."""
    return 4 * (x - TARGETS[i]), 4


@pytest.mark.parametrize(
    ("topology", "wire", "gamma", "close"), [("star", "int8", 1.0, 2e-3), ("ring", "top-k:0.1", 0.1, 1e-4)]
)
def test_the_update_equals_that_of_the_paper(topology: str, wire: str, gamma: float, close: float) -> None:
    """The test computes algorithm 2 of the paper in float64 and compares the models.

    In the paper, there is one replica of each peer's model. The implementation has one for each neighbour. A value halfway between two int8
    numbers may be rounded differently, so the tolerance for int8 is greater."""
    schedule, lr = schedule_of(ChocoSGD, N, topology), 0.05
    start = params(n=1, d=D).expand(N, D)
    host = LockstepHost(ChocoSGD, schedule, start, lr=lr, wire=wire)
    x, replica = start.double(), start.double()
    w = torch.tensor(mixing_matrix(schedule, 0))
    for k in range(20):
        half = x - lr * (x - TARGETS.double())
        replica = replica + torch.stack([decoded(wire, row) for row in (half - replica).float()]).double()
        x = half + gamma * (w @ replica - replica)
        assert [update.lost for update in host.run_round(k, gradient)] == [{}] * N
        torch.testing.assert_close(host.params.double(), x, rtol=1e-3, atol=close)


def stall(algorithm: type[Algorithm], wire: str, lr: float) -> float:
    """Return how far the peers are from the optimum at the end of the training (root mean square distance).

    The loss is a different quadratic function on each peer, and the learning rate is constant."""
    host = LockstepHost(
        algorithm, schedule_of(algorithm, N), torch.tensor(OPTIMUM).float().expand(N, -1), lr=lr, wire=wire
    )
    for k in range(round(0.5 / lr)):
        host.run_round(k, quadratic)
    return float((host.params - torch.tensor(OPTIMUM).float()).square().sum(1).mean().sqrt())


def test_with_error_feedback_the_error_decreases_with_the_learning_rate() -> None:
    """With a smaller learning rate, the peers come nearer to the optimum. This must also be so with compression (theorem 4 of the
    paper)."""
    exact, int8 = ([stall(a, w, lr) for lr in (0.02, 0.005)] for a, w in ((DPSGD, "fp32"), (ChocoSGD, "int8")))
    assert exact[1] < 0.4 * exact[0]
    assert int8[1] < 0.4 * int8[0]
    assert int8[1] == pytest.approx(exact[1], rel=0.25)


class _NoFeedback(ChocoSGD):
    """CHOCO-SGD without error feedback: the peers average the compressed models themselves. So the omitted elements are lost."""

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self.mixing = RoundedMixing(state, self.outliers)


def test_omitted_elements_are_sent_later() -> None:
    """Each message omits nine of ten elements of a model. With error feedback, the models become equal anyway. Without it, they do not."""
    models = 10 * params(seed=3, n=1, d=D) + params(n=4, d=D)
    spreads = []
    for algorithm in (ChocoSGD, _NoFeedback):
        host = LockstepHost(algorithm, schedule_of(ChocoSGD, 4, "complete"), models, wire="top-k:0.1")
        before = spread(host)
        run_rounds(host, 30)
        spreads.append(spread(host) / before)
    assert spreads[0] < 0.1
    assert spreads[1] > 0.9
