"""CHOCO-SGD: peers average their models with neighbours, but send only compressed changes of them (Koloskova, Stich, Jaggi 2019, arXiv
1902.00340, algorithm 2). For deep models, see Koloskova, Lin, Stich, Jaggi 2019, arXiv 1907.09356.

g_i is the gradient at x_i(k), C is the compression (`--wire-dtype int8` or `top-k:R`), and gamma is the consensus step. x^_i is a replica:
an approximate copy of model i, which peer i and its neighbours have:

    x_i(k+1/2) = x_i(k) - lr * g_i(k)
    q_i        = C(x_i(k+1/2) - x^_i)          is sent
    x^_j      += q_j                           at every peer that holds x^_j
    x_i(k+1)   = x_i(k+1/2) + gamma sum_j W_ij (x^_j - x^_i)

The next difference contains everything that C omitted. With this error feedback, the order of convergence is that of uncompressed SGD
(theorem 4). Peers send the result of their own step, so they can't exchange models while they compute the gradient. D-PSGD and MATCHA with
the same formats exchange while they compute the step.

In the paper, a lost message makes the replicas differ for the rest of the run. gossip/mixing/replicas.py explains how this
implementation prevents that.
Without losses, all replicas of a peer are equal, and the algorithm is that of the paper.

Each peer sends one payload of the format and 8 bytes to each neighbour per round. Memory in addition to D-PSGD: for each edge two vectors
[d] and two payloads instead of an inbox, and one vector with the start values of the replicas.
"""

from grapevine.gossip.core.algorithm import RoundGenerator
from grapevine.gossip.core.catching_up import mixing_rate
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm, adapt_then_combine
from grapevine_topology import RoundPlan


class ChocoSGD(GossipAlgorithm):
    name = "choco-sgd"
    sends_after_close = True
    wire_dtypes = ("int8", "top-k")
    supports_varying_topology = True

    def catch_up_rate(self) -> float:
        return mixing_rate(self.state)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return adapt_then_combine(self, plan)
