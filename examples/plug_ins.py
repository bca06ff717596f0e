"""A plug-in algorithm and a plug-in topology. This command compares the algorithm with D-PSGD and MATCHA on non-IID data:

    grapevine compare --simulate --algorithms examples.plug_ins:ExactDiffusion,dpsgd,matcha --topology examples.plug_ins:Barbell \\
        --partition sorted --closings barrier --lr 0.3 --target-loss 0.2 --max-rounds 1000

Run it from the root of the repository. docs/guides/plug-ins.md explains the interfaces.
"""

from collections.abc import Mapping
from itertools import combinations
from typing import Any

import torch

from grapevine.algorithms import (
    Accumulate,
    GossipAlgorithm,
    PeerState,
    RoundGenerator,
    RoundPlan,
    local_step,
    mix_with_neighbors,
)
from grapevine.topology import Edge, Topology


class ExactDiffusion(GossipAlgorithm):
    """Exact diffusion (Yuan, Ying, Zhao and Sayed 2017, arXiv 1702.05122, algorithm 1).

    With non-IID data and a constant learning rate, D-PSGD converges to a biased solution. A correction term removes this bias without
    additional communication. With psi_i(0) = x_i(0) and V = (I + W) / 2:

        psi_i(k+1) = x_i(k) - lr * g_i(k)               adapt
        phi_i(k+1) = psi_i(k+1) + x_i(k) - psi_i(k)     correct
        x_i(k+1)   = sum_j V_ij phi_j(k+1)              combine

    The corrections of all peers must sum to zero. So the method assumes fixed membership: losing a peer biases the result.
    """

    sends_after_close = True
    wire_dtypes = ("fp32",)

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self.correction = torch.zeros(state.num_parameters)  # x_i(k) - psi_i(k)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        x = self.state.params[: self.state.num_parameters]  # without buffers, such as BatchNorm statistics
        done = yield Accumulate()
        local_step(self, plan, done)  # adapt
        psi = x.clone()
        x += self.correction  # correct
        update = yield from mix_with_neighbors(self, plan.lazy(), done)  # combine
        self.correction = x - psi
        return update

    # The correction belongs in this peer's checkpoints, but a new peer must not copy it, so it is not in `saved_attributes`.

    def edges(self) -> Mapping[str, Any]:
        return {"correction": self.correction}

    def restore_edges(self, edges: Mapping[str, Any]) -> None:
        self.correction.copy_(edges["correction"])


class Barbell(Topology):
    """Two fully connected groups of peers with a single link between them, like two data centres."""

    @classmethod
    def make_edges(cls, num_peers: int, seed: int) -> list[Edge]:
        half = num_peers // 2
        return [*combinations(range(half), 2), (half - 1, half), *combinations(range(half, num_peers), 2)]
