"""D-PSGD: decentralized parallel SGD (Lian et al. 2017, arXiv 1705.09056, algorithm 1). Each peer averages its model with those of its
neighbours, and applies its own gradient.

x_i(k+1) = sum_j W_ij x_j(k) - lr * g_i(k), where g_i(k) is the gradient at x_i(k), before the averaging. So the peers exchange x_i(k) while
they compute the gradient. The graph is fixed, a new random one every R rounds, or a topology whose edges change in every round.

Tasks and scripts run the same round, which MATCHA shares (`gossip_round` in gossip/mixing/gossip_round.py):

1. Compute the gradient until the round closes, and exchange models with the neighbours meanwhile.
2. With --mix-gradients, exchange and average the gradients (gossip/mixing/gradient_mixing.py).
3. Average the models.
4. Apply the optimizer step. A script has taken it on its own copy of the model, so its displacement is added.
"""

from __future__ import annotations

from grapevine.gossip.core.algorithm import RoundGenerator
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm, gossip_round
from grapevine_topology import RoundPlan


class DPSGD(GossipAlgorithm):
    name = "dpsgd"
    sends_after_close = False
    supports_varying_topology = True

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return gossip_round(self, plan)
