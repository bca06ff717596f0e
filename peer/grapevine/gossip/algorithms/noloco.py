"""NoLoCo: low-communication training without all-reduce (Kolehmainen et al. 2025, arXiv 2506.10911).

In each round, the peers exchange in random pairs, which all peers derive from the same seed. Peer i starts at its slow weights x_i(k) and
makes H = `--local-steps` (50) local steps, whose sum is the displacement D_i. Then it makes a step with Nesterov momentum. An additional
term reduces the difference between the two models of the pair:

    delta_i <- alpha delta_i + beta sum_j W_ij D_j - gamma (x_i - sum_j W_ij x_j),    x_i <- x_i + delta_i

The sums are over the pair, with W_ij = 1/2. alpha = `--outer-momentum` (0.5) and beta = `--outer-lr` (0.7) are those of the paper, and
gamma = `--consensus-step` (1). Float buffers, which follow the parameters in x, change as with alpha = 0 and beta = gamma = 1. If the
number of peers is odd, one peer makes its step alone.

The two peers of a pair exchange x at the beginning of the round, while they compute. So half of the traffic costs no time. They exchange D
at the end.

Each round changes the mean of all models by alpha times its last change plus beta times the mean of all D, for any choice of pairs. This is
also true if an exchange is dropped, because both ends then omit its terms. Without D, the mean squared distance between peers shrinks if
and only if

    gamma (1 + alpha - 2 alpha q) < 2 (1 - alpha^2),    q = N / (2 (N - 1)) for even N, 1/2 for odd N

This follows from the second moments of (x_i, delta_i) over the random pairs. In the condition, q is the fraction of the models' squared
distance from their mean that the averaging in pairs removes, on average. grapevine/options/methods.py refuses a larger gamma. If the peers
also add their D, the distance converges to a value in proportion to lr^2. This is the theorem of the paper.

Each peer sends 8 d bytes per round for any N, of which 4 d overlap with the computation. Memory: delta [p], the received vector [d], and
the model y [d] during the local steps. Connections to all N - 1 others stay open.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import (
    Algorithm,
    PeerState,
    RoundGenerator,
    ScheduleOptions,
    Update,
    mixing_weights,
    zeros,
)
from grapevine.gossip.core.catching_up import EXACT_RATE
from grapevine.gossip.core.effects import Exchange, Inbox
from grapevine.gossip.core.outliers import CHANGES
from grapevine.gossip.mixing.gossip_round import accumulate_during
from grapevine.options import methods
from grapevine.wire.compression import PIECE, pieces
from grapevine_topology import RandomPairsSchedule, RoundPlan, Schedule, TopologyError


class NoLoCo(Algorithm):
    options: methods.NoLoCoOptions
    name = "noloco"
    uses_edge_weights = False
    sends_after_close = False
    steps_locally = True
    saved_attributes = ("_delta",)

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self._delta = zeros(state.num_parameters)
        self._scratch = torch.empty(min(PIECE, state.params.numel()), device="cpu")

    @classmethod
    def make_schedule(cls, options: ScheduleOptions) -> Schedule:
        n = options.topology.num_peers
        if len(options.topology.edges) != n * (n - 1) // 2:
            raise TopologyError(
                f"noloco exchanges with any peer at random: use --topology complete, not {options.topology.name}"
            )
        return RandomPairsSchedule(n, options.seed)

    def catch_up_rate(self) -> float:
        return EXACT_RATE * (1 - abs(1 - self.options.consensus_step))

    def round(self, plan: RoundPlan) -> RoundGenerator:
        x = self.state.params
        done, inbox = yield from accumulate_during(Exchange.swap(plan.neighbors, x) if plan.neighbors else None)
        received, lost = self.outliers.filter_inbox(x, inbox)
        self._add_consensus_term(plan, received)

        own_displacement, received = done.displacement, {}
        assert own_displacement is not None
        if plan.neighbors:
            second_inbox: Inbox = yield Exchange.swap(plan.neighbors, own_displacement, phase=1)
            received, second_lost = self.outliers.filter_inbox(own_displacement, second_inbox, CHANGES)
            lost |= second_lost
        self._step(plan, own_displacement, received)
        if self.state.is_behind:  # the momentum would repeat the jump to the other model
            self._delta.zero_()
        self.state.end_round(plan.round)
        return Update(done, lost, len(plan.neighbors) - len(lost), self.outliers.distance())

    def _add_consensus_term(self, plan: RoundPlan, received: Mapping[int, Tensor]) -> None:
        """Parameters: delta <- alpha delta + gamma sum_j W_ij (x_j - x_i). Float buffers: x_i <- x_i + sum_j W_ij (x_j - x_i)."""
        x, p = self.state.params, self.state.num_parameters
        _, weights = mixing_weights(plan, received)
        self._delta.mul_(self.options.outer_momentum)
        for start, stop in pieces(x.numel()):
            piece, difference = x[start:stop], self._scratch[: stop - start]
            num_params = max(min(stop, p) - start, 0)  # the rest of the piece are buffers
            buffer_changes = []
            for j in sorted(received):
                torch.sub(received[j][start:stop], piece, out=difference)
                self._delta[start : start + num_params].add_(
                    difference[:num_params], alpha=self.options.consensus_step * weights[j]
                )
                buffer_changes.append(difference[num_params:] * weights[j])
            for change in buffer_changes:
                piece[num_params:].add_(change)

    def _step(self, plan: RoundPlan, own_displacement: Tensor, received: Mapping[int, Tensor]) -> None:
        """Parameters: delta <- delta + beta sum_j W_ij D_j and x <- x + delta. Float buffers change by sum_j W_ij D_j."""
        x, p, lr = self.state.params, self.state.num_parameters, self.options.outer_lr
        own, weights = mixing_weights(plan, received)
        for weight, displacement in [(own, own_displacement), *((weights[j], received[j]) for j in sorted(received))]:
            self._delta.add_(displacement[:p], alpha=lr * weight)
            x[p:].add_(displacement[p:], alpha=weight)
        x[:p].add_(self._delta)
