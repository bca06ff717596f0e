"""MATCHA: matching decomposition sampling (Wang, Sahu, Yang, Joshi, Kar 2019, arXiv 1905.09435). It is like D-PSGD, but only some
neighbours exchange models in a round.

The edges of the graph are divided into matchings. In a matching, each peer has at most one edge. In each round, matching j is active with
probability p_j. All peers use the same random numbers, so they choose the same matchings. Only the edges of active matchings exchange
vectors:

    x_i(k+1) = (1 - alpha d_i(k)) y_i + alpha sum_{j active} y_j,    with y_i = x_i(k) - lr * g_i(k)

where d_i(k) is the number of active edges of peer i. The plan of a round contains these weights. A peer without an active edge makes only
its own step and sends nothing.
"""

from __future__ import annotations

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
        return MatchaSchedule(options.topology, options.own.budget, options.seed)

    def catch_up_rate(self) -> float:
        return mixing_rate(self.state)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return run_round(self, plan)
