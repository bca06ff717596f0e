"""QG-DSGDm: decentralized SGD with quasi-global momentum (Lin, Karimireddy, Stich, Jaggi 2021, arXiv 2102.04761, algorithm 1).

With the gradient g_i(k) at x_i(k), the learning rate eta, beta = mu = 0.9 and m_i(-1) = 0:

    x_i(k+1/2) = x_i(k) - eta (beta m_i(k-1) + g_i(k))
    x_i(k+1)   = sum_j W_ij x_j(k+1/2)
    m_i(k)     = mu m_i(k-1) + (1 - mu) (x_i(k) - x_i(k+1)) / eta

Here x_i is the model of peer i, m_i its momentum, and W_ij are the mixing weights. Usual momentum accumulates the peer's own gradients. If
peers have different data, it moves their models apart in every round. This method accumulates the actual change of the model instead, which
contains the steps of the neighbours. So the momentum approximates the direction in which the mean of all models moves, without additional
messages.

Peers send the result of their own step, so they can't exchange models while they compute the gradient. A peer that finished no samples
makes no step. Its model still changes by the mixing, and its momentum with it.

Only parameters have momentum. Float buffers are mixed and change as in D-PSGD. Each peer sends one vector [d] to each neighbour per round.
Memory in addition to D-PSGD: m_i [p].
"""

from grapevine.gossip.core.algorithm import PeerState, RoundGenerator, scaled
from grapevine.gossip.core.catching_up import mixing_rate
from grapevine.gossip.core.effects import Accumulate, Accumulated
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm, mix_with_neighbors
from grapevine_topology import RoundPlan

BETA = MU = 0.9


class QGDSGDm(GossipAlgorithm):
    name = "qg-dsgdm"
    sends_after_close = True
    wire_dtypes = ("fp32", "bf16", "fp16")
    supports_varying_topology = True
    plain_sgd = True
    prepares_gradients = True
    tolerates_staleness = False  # the momentum would amplify late corrections
    saved_attributes = ("momentum",)

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self.momentum = state.params.new_zeros(state.num_parameters)

    def catch_up_rate(self) -> float:
        return mixing_rate(self.state)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        done: Accumulated = yield Accumulate()
        state, momentum = self.state, self.momentum
        params = state.params[: momentum.numel()]
        state.end_round(plan.round)
        eta = state.optimizer.learning_rate(state.samples_clock)
        scale = (1 - MU) / eta if eta > 0 else 0.0  # a learning rate schedule may begin or end with 0

        direction = scaled(done.grad_sum, self.contribution_scale(done))
        if done.num_samples:
            state.prepare_gradient(direction)
            direction[: momentum.numel()].mul_(state.relative_weight(done.num_samples)).add_(momentum, alpha=BETA)
        momentum.mul_(MU).add_(params, alpha=scale)  # x_i(k+1) is subtracted after the mixing, so x_i(k) needs no copy
        if done.num_samples:
            state.optimizer.step(direction, state.samples_clock)
        update = yield from mix_with_neighbors(self, plan, done)
        momentum.add_(params, alpha=-scale)
        if state.is_behind:  # the jump to a neighbour's model is no direction of descent
            momentum.zero_()
        return update
