"""The step of a D-PSGD round in which neighbours average their gradients (option --mix-gradients).

    x_i <- sum_j W_ij x_j + step_i(sum_j W_ij g_j)

Without it, an optimizer such as Adam normalizes each peer's own gradient, which is noisy, or biased with non-IID data.

The gradients are sent when the round has closed, and the optimizer waits for them. So they cross only the edges whose whole models have
arrived within the round, and a slow link carries none.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection

from grapevine.allreduce.pending import PRESENT
from grapevine.gossip.core.algorithm import PeerState, Update
from grapevine.gossip.core.effects import Accumulate, Accumulated, Effects, Inbox, MixResult, ModelPair
from grapevine.gossip.core.outliers import CORRUPT
from grapevine.gossip.mixing.neighbor_gradients import NeighborGradients
from grapevine_topology import RoundPlan


class GradientMixing(ABC):
    """Exchanges gradients with the neighbours. A subclass connects it to the trainer's gradient and optimizer.

    Attributes:
        accumulate: The effect that computes this peer's gradient.
        is_patient: Whether the exchange in progress may last until the round timeout.
    """

    accumulate = Accumulate()
    is_patient = False

    def __init__(self, gradients: NeighborGradients) -> None:
        self._gradients = gradients
        self._arrived: Collection[int] = ()  # the neighbours whose models this round mixes
        self._refused: set[int] = set()  # the neighbours whose last model was an outlier, or invalid
        self._lost: dict[int, str] = {}

    @abstractmethod
    def mix(self, plan: RoundPlan, models: Inbox | MixResult, done: Accumulated) -> Effects[Accumulated]:
        """Call `_exchange`, and return the work of this round with the mean gradient in place of the local one."""

    def _exchange(self, plan: RoundPlan, models: Inbox | MixResult) -> Effects[None]:
        """Send the queued gradients to the neighbours whose `models` were on time, and store theirs."""
        edges = dict(zip(plan.neighbors, plan.weights, strict=True))
        if isinstance(models, MixResult):
            self._arrived = set(models.pairs)
            edges |= {j: 0.0 for j, pair in models.pairs.items() if j in edges and not pair.weight}  # it may be behind
        else:
            self._arrived = set(models.vectors)
        inbox = yield self._gradients.exchange(plan.round, _on_time(plan, models))
        # A neighbour skips the gradients if the models were late at its end. They are mixed all the same.
        self._lost = {j: reason for j, reason in inbox.lost.items() if reason not in ("stale", "declined")}
        for j in inbox.vectors.keys() - self._refused:
            if not self._gradients.receive(plan.round, j, edges[j], inbox.vectors[j]):
                self._lost[j] = CORRUPT

    def end_round(self, update: Update) -> Update:
        """Record which models the round has refused, and return its result with the dropped exchanges of gradients."""
        self._refused = self._refused.difference(self._arrived) | (update.lost.keys() & self._arrived)
        return update._replace(lost={**self._lost, **update.lost})


def _on_time(plan: RoundPlan, models: Inbox | MixResult) -> set[int]:
    """Return the neighbours with which this round exchanges gradients."""
    if isinstance(models, MixResult):
        return {j for j, pair in models.pairs.items() if _is_fast(pair)}.intersection(plan.neighbors)
    return set(models.vectors).intersection(plan.neighbors)


def _is_fast(pair: ModelPair) -> bool:
    """Return whether both ends have sent their whole model, within the round."""
    headers = (each for each in (pair.own, pair.remote) if each is not None)
    return not pair.staleness and all(each.num_bytes == each.max_bytes for each in headers)


class TaskGradientMixing(GradientMixing):
    """Mixes the flat gradient of a task, without the change of its buffers.

    The sender has already scaled an outlier down (gossip/robustness/screening.py). A peer without samples takes no step.
    The gradient leaves its device only if it is sent or mixed.
    """

    def __init__(self, state: PeerState) -> None:
        super().__init__(NeighborGradients([state.num_parameters], state.wire, reuses=state.different_data))
        self._state = state

    def mix(self, plan: RoundPlan, models: Inbox | MixResult, done: Accumulated) -> Effects[Accumulated]:
        state, num_samples = self._state, done.num_samples
        place = done.grad_sum[: state.num_parameters]
        weight = state.num_batches(num_samples) if state.weighting == "peers" else num_samples
        gradient = place.cpu().div_(num_samples) if num_samples and _on_time(plan, models) else None
        if gradient is not None:
            self._gradients.add([gradient], [PRESENT], weight)
        yield from self._exchange(plan, models)
        if gradient is None and num_samples and self._gradients.has_received:  # in an earlier round
            gradient = place.cpu().div_(num_samples)
        if gradient is not None:
            self._gradients.mix_([gradient], [PRESENT], weight)
            place.copy_(gradient.mul_(num_samples))
        return done
