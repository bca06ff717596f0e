"""Ring all-reduce of gradients, blocking or non-blocking (He & Dube 2022, arXiv 2211.00889). The ring is that of Patarasu & Yuan 2009.

Every peer makes the same step x <- x - lr * g, with the same bits of g. The peers compute this mean gradient as a sum along the ring
(gossip/allreduce/ring.py). G_i is the sum of the gradients of peer i, and n_i the number of its samples. With the weighting `peers`, g is
the mean of G_i / n_i over the peers that finished any samples; a peer with two batches counts twice. With `samples`, g is
sum G / sum n over all peers. `relative` is the same, except that stale gradients count less (gossip/core/run_weights.py).

With several local steps, each peer changes its model from x(k) to y_i alone. The peers then sum the displacements D_i = y_i - x(k) instead
of gradients. With the weighting `samples`, x <- x + sum D / N, because a peer that made fewer steps has a smaller displacement anyway. With
`peers`, the divisor is the number of peers that finished any samples. The displacement of the others is 0.
"""

import math
from typing import Final

from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.core.algorithm import RoundGenerator, Update, scaled, zeros
from grapevine.gossip.core.effects import Accumulate, Accumulated
from grapevine.gossip.core.run_weights import delay, stale_worth
from grapevine_topology import RoundPlan

#: With the weighting `relative`, the weight of a small batch is scaled to about this value, so that its fractions can be represented.
WEIGHT_OF_BATCH: Final = 256


class RingAllReduce(RingAlgorithm):
    name = "ring-all-reduce"
    uses_edge_weights = False

    def round(self, plan: RoundPlan) -> RoundGenerator:
        done: Accumulated = yield Accumulate()
        if self.state.weighting == "relative":
            return (yield from self._relative_step(done))
        state, by_samples = self.state, self.state.weighting == "samples"
        own_displacement = done.displacement
        sums = done.grad_sum if own_displacement is None else own_displacement
        if own_displacement is None and not by_samples and done.num_samples:
            sums = scaled(sums, self.contribution_scale(done))
        total, weight = yield from self.sum(sums if len(sums) else zeros(len(state.params)), done)

        num_members = len(self.ring.view.members)
        if weight == 0:
            return Update(done, num_received=num_members - 1)
        if own_displacement is not None:
            divisor = num_members if by_samples else weight
            if total is not None:
                state.params.add_(total, alpha=1.0 / divisor)
        else:
            divisor = weight / state.batch_size if by_samples else weight
            if total is not None:
                state.optimizer.step(total if sums.is_cpu else sums.copy_(total), state.samples_clock, 1.0 / weight)
        return Update(done, num_received=num_members - 1, divisor=divisor)

    def _relative_step(self, done: Accumulated) -> RoundGenerator:
        state, sums = self.state, done.grad_sum
        unit = max(WEIGHT_OF_BATCH // state.batch_size, 1)  # the ring's weights are integers
        weight = math.ceil(unit * done.num_samples * stale_worth(delay(done.staleness, state.descent)))
        if weight < unit * done.num_samples:
            sums = scaled(sums, weight / (unit * done.num_samples))
        clock = state.samples_clock
        total, total_weight = yield from self.sum(sums if len(sums) else zeros(len(state.params)), done, weight)
        if total is not None and total_weight:
            state.optimizer.step(total if sums.is_cpu else sums.copy_(total), state.samples_clock, unit / total_weight)
        # The report has the share of the samples, because a peer that has copied the result knows no other total.
        divisor = (state.samples_clock - clock) / state.batch_size or 1.0
        return Update(done, num_received=len(self.ring.view.members) - 1, divisor=divisor)
