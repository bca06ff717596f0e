"""D-PSGD: decentralized parallel SGD (Lian et al. 2017, arXiv 1705.09056, algorithm 1). Each peer applies its own gradient, and averages
its model with those of its neighbours.

    x_i(k+1) = sum_j W_ij (x_j(k) - lr * g_j(k))    step first
    x_i(k+1) = sum_j W_ij x_j(k) - lr * g_i(k)      mix first, as in the paper. The exchange overlaps the computation of g_i(k)

The first order is stable with the learning rates of one machine, so fast edges use it. Slow edges use the second one, for a slice of the
model in each round. The graph is fixed, a new random one every R rounds, or a topology whose edges change in every round.

Tasks and scripts run the same round, which MATCHA shares (`run_round` in gossip/mixing/gossip_round.py). A script takes the optimizer
step on its own copy of the model, so the round adds its displacement.
"""

import math

from grapevine.gossip.core.algorithm import RoundGenerator
from grapevine.gossip.core.catching_up import mixing_rate
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm, run_round
from grapevine_topology import RoundPlan


class DPSGD(GossipAlgorithm):
    name = "dpsgd"
    sends_after_close = False
    supports_varying_topology = True

    def catch_up_rate(self) -> float:
        return mixing_rate(self.state)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        update = yield from run_round(self, plan)
        size = 1 + len(plan.neighbors)
        is_mean = (
            self._mixes_whole_updates and not update.lost and all(math.isclose(each, 1 / size) for each in plan.weights)
        )
        self.num_averaged = size if is_mean else 0
        return update
