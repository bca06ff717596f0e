"""SlowMo: each peer makes several SGD steps alone, and then all make a common step with momentum (Wang, Tantia, Ballas, Rabbat 2020, arXiv
1910.00643, algorithm 1).

In each round, all peers start at x(k) and make H = `--local-steps` (12) steps with learning rate lr. D_i is the change that these steps
made to the model of peer i. The peers compute the mean D = sum D_i / N (with the weighting `samples`). Then

    u(k+1) = beta u(k) - D / lr,    x(k+1) = x(k) - alpha lr u(k+1)

alpha is the slow learning rate (`--outer-lr`, 1). beta is the slow momentum (`--outer-momentum`, 0.7, between the paper's 0.4 and 0.8).
With alpha = 1 and beta = 0, the method is local SGD.

The code stores v = -lr u. This gives the same steps, also if the learning rate changes between rounds: v <- beta lr(k) / lr(k-1) v + D and
x <- x + alpha v. Any `--optimizer` can make the local steps. It keeps its state from round to round.

`OuterAlgorithm` describes traffic and memory.
"""

from torch import Tensor

from grapevine.gossip.allreduce.ring import OuterAlgorithm
from grapevine.gossip.core.algorithm import PeerState


class SlowMo(OuterAlgorithm):
    name = "slowmo"
    uses_edge_weights = False
    saved_attributes = (*OuterAlgorithm.saved_attributes, "_last_rate")

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self._last_rate = 0.0

    def outer_step(self, x: Tensor, total: Tensor, scale: float, clock: int) -> None:
        momentum = self.options.outer_momentum
        rate = self.state.learning_rate_factor(clock)
        if self._last_rate > 0:  # not in the first round
            momentum *= rate / self._last_rate
        self._last_rate = rate
        self.velocity.mul_(momentum).add_(total, alpha=scale)
        x.add_(self.velocity, alpha=self.options.outer_lr / self.state.num_peers)
