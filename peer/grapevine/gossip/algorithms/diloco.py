"""DiLoCo: distributed low-communication training (Douillard et al. 2023, arXiv 2311.08105, algorithm 1). Each peer makes many steps alone,
and then all make a common step, the outer step.

In each round, all peers start at x(k) and make H = `--local-steps` (500) steps of the inner optimizer. D_i is the change that these steps
made to the model of peer i. The peers compute the mean D = sum D_i / N (with the weighting `samples`). The outer gradient is Delta = -D,
and the outer optimizer has Nesterov momentum:

    v(k+1) = mu v(k) + Delta,    x(k+1) = x(k) - eta (Delta + mu v(k+1))

eta = `--outer-lr` (0.7) and mu = `--outer-momentum` (0.9) are those of the paper. With eta = 1 and mu = 0, the method is local SGD. The
inner optimizer is `--optimizer`, and AdamW in the paper. It keeps its state from round to round, and peers never exchange this state.

`OuterAlgorithm` describes traffic and memory.
"""

from torch import Tensor

from grapevine.gossip.allreduce.ring import OuterAlgorithm


class DiLoCo(OuterAlgorithm):
    name = "diloco"
    uses_edge_weights = False

    def outer_step(self, x: Tensor, total: Tensor, scale: float, clock: int) -> None:
        momentum = self.options.outer_momentum
        step = self.options.outer_lr / self.state.num_peers
        self.velocity.mul_(momentum).add_(total, alpha=scale)
        x.add_(self.velocity, alpha=step * momentum)
        x.add_(total, alpha=step * scale)
