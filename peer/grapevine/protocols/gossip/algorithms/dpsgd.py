"""D-PSGD: decentralized parallel SGD (Lian et al. 2017, arXiv 1705.09056, algorithm 1). Each peer averages its model with those of its
neighbours, and applies its own gradient.

x_i(k+1) = sum_j W_ij x_j(k) - lr * g_i(k), where g_i(k) is the gradient at x_i(k), before the averaging. So the peers exchange x_i(k) while
they compute the gradient. The graph is fixed, a new random one every R rounds, or a topology whose edges change in every round.
"""

from __future__ import annotations

from grapevine.protocols.gossip.algorithm import RoundGenerator
from grapevine.protocols.gossip.gossip_round import GossipAlgorithm, gossip_round
from grapevine_topology import RoundPlan


class DPSGD(GossipAlgorithm):
    name = "dpsgd"
    sends_after_close = False
    supports_varying_topology = True

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return gossip_round(self, plan)
