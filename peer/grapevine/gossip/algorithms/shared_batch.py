"""Loader sharding: each peer computes a shard of every batch, in proportion to its speed. Then all take the same step with the gradient of
the whole batch.

The protocol is in shared_batch. With common data, the others compute the samples of a straggler, so the result is that
of one machine.
"""

from torch import Tensor

from grapevine.gossip.core.algorithm import (
    Algorithm,
    Delivery,
    PeerState,
    RoundGenerator,
    ScheduleOptions,
    Update,
    add_across,
    zeros,
)
from grapevine.gossip.core.effects import Accumulated, AllReduceGradient, BatchGradient, ComputeShard, ExtraSamples
from grapevine.gossip.core.loss_counts import combine
from grapevine_topology import FixedSchedule, RoundPlan, Schedule, build


class SharedBatch(Algorithm):
    """Synchronous data parallelism for tasks. A round is one step, and `PeerState.batch_size` is the global batch size.

    Attributes:
        position: The number of samples in all batches so far, including dropped samples. It is equal on all peers.
    """

    name = "shared-batch"
    uses_edge_weights = False
    delivery = Delivery.EVERY_MESSAGE
    sends_after_close = False
    sums_gradients = True
    has_rounds = False
    shares_batches = True
    screens_updates = False
    saved_attributes = ("position",)

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self.position = 0

    @classmethod
    def make_schedule(cls, options: ScheduleOptions) -> Schedule:
        """Return a schedule in which each peer has a link to all others, whatever the topology is."""
        return FixedSchedule(build("complete", options.topology.num_peers))

    def round(self, plan: RoundPlan) -> RoundGenerator:
        state = self.state
        done: Accumulated = yield ComputeShard(self.position, state.batch_size)
        gradient, num_computed = self._mean_gradient(done), done.num_samples
        batch: BatchGradient | ExtraSamples
        ticks = state.length.own_ticks()
        while isinstance(batch := (yield self._all_reduce(gradient, done, ticks)), ExtraSamples):
            done = done if batch.keeps else done.without_samples()
            total = gradient.to("cpu", copy=True).mul_(done.num_samples)  # the trainer reuses its memory
            more: Accumulated = yield ComputeShard(self.position, state.batch_size)
            if more.num_samples:
                old, new, count = combine(done.num_samples, done.loss_count, more.num_samples, more.loss_count)
                add_across(total.mul_(old), more.grad_sum, new)
                done = more._replace(
                    num_samples=done.num_samples + more.num_samples,
                    loss_sum=old * done.loss_sum + new * more.loss_sum,
                    loss_count=count,
                )
            gradient, num_computed = total.div_(max(done.num_samples, 1)), num_computed + more.num_samples
        state.length.agree(batch.ticks)
        if batch.weight:
            state.optimizer.step(batch.gradient, state.samples_clock)
            counts_peers = state.different_data and state.weighting == "peers"  # the live ones compute the whole batch
            state.samples_clock += state.batch_size if counts_peers else round(batch.weight)
        self.position += state.batch_size
        if not batch.has_own:
            return Update(done.without_samples(), dropped=num_computed)
        divisor = self._divisor(done, self._weight(done.num_samples), batch.weight)
        return Update(done, num_received=len(plan.neighbors), dropped=num_computed - done.num_samples, divisor=divisor)

    def _all_reduce(self, gradient: Tensor, done: Accumulated, ticks: int) -> AllReduceGradient:
        """With common data, the shards are parts of one batch, so each has the weight of its loss's count."""
        count = None if self.state.different_data else done.loss_count
        return AllReduceGradient(gradient, self._weight(done.num_samples), ticks, count)

    def _weight(self, num_samples: int) -> float:
        """Return the weight of a gradient of this many samples. With non-IID data, all peers have the same weight."""
        state = self.state
        if num_samples and state.different_data and state.weighting == "peers":
            return state.batch_size / state.num_peers
        return num_samples

    def _mean_gradient(self, done: Accumulated) -> Tensor:
        return done.grad_sum.div_(done.num_samples) if done.num_samples else zeros(len(self.state.params))

    def _divisor(self, done: Accumulated, weight: float, total: float) -> float:
        """Return the divisor that converts this peer's reported weight to its fraction of the step."""
        if not weight:
            return 1.0
        batches = done.num_samples / self.state.batch_size if self.state.weighting == "samples" else 1.0
        return batches * total / weight

    def continue_with(self, model: Tensor) -> None:
        """Continue from a model. If another algorithm has trained it, the next batch begins after the samples that it has used."""
        super().continue_with(model)
        self.position = max(self.position, self.state.samples_clock)
