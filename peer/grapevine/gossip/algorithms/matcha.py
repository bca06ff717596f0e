"""MATCHA: matching decomposition sampling (Wang, Sahu, Yang, Joshi, Kar 2019, arXiv 1905.09435). It is like D-PSGD, but only some
neighbours exchange models in a round.

The edges of the graph are divided into matchings. In a matching, each peer has at most one edge. Matching j is active in a fraction p_j of
the rounds. All peers compute the same schedule, so they choose the same matchings. Only the edges of active matchings exchange vectors:

    x_i(k+1) = y_i + sum_{j active} W_ij(k) (y_j - y_i),    with y_i = x_i(k) - lr * g_i(k)

By default, the matchings take turns, and W(k) has the Metropolis weights of the active edges. With `--matchings random`, each matching is
drawn independently and each active edge has the weight alpha, as in the paper. This leaves some rounds without any mixing.

The plan of a round contains the weights. A peer without an active edge makes only its own step and sends nothing.
"""

from grapevine.gossip.core.algorithm import RoundGenerator, ScheduleOptions
from grapevine.gossip.core.catching_up import mixing_rate
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm, run_round
from grapevine.options import methods
from grapevine_topology import MatchaSchedule, RoundPlan, Schedule


class Matcha(GossipAlgorithm):
    name = "matcha"
    uses_edge_weights = False
    sends_after_close = False

    @classmethod
    def make_schedule(cls, options: ScheduleOptions) -> Schedule:
        assert isinstance(options.own, methods.MatchaOptions)
        return MatchaSchedule(options.topology, options.own.budget, options.seed, takes_turns=options.own.takes_turns)

    def catch_up_rate(self) -> float:
        return mixing_rate(self.state)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return run_round(self, plan)
