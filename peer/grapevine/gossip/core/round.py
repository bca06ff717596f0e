"""The report of a finished round, which feeds the metrics, log, web page and summary, and `advance`, which steps through a round."""

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from grapevine.gossip.core.algorithm import Bottleneck, PeerState, RoundGenerator, Update
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.effects import Answer, Effect
from grapevine.gossip.core.link_model import LinkModel
from grapevine_topology import RoundPlan


class Timing(NamedTuple):
    """How long one round of a peer took, and how this time was used. All values are in seconds on the host's clock.

    Computing, waiting, exchanging and mixing do not overlap. The rest of `total` is Grapevine overhead.

    Attributes:
        began: When the round began, counted from the start of training.
        total: From the beginning to the end of the round.
        computing: From the start of the first gradient until this peer finished its batch, or until the round closed if that was earlier.
        accumulating: From the start of the first gradient until the round closed. accumulating - computing is the time that the peer waited
            for others.
        exchanging: From the close until all vectors were exchanged. This includes the time to encode and check vectors.
        mixing: The time in the algorithm's own calculations.
    """

    began: float
    total: float
    computing: float
    accumulating: float
    exchanging: float
    mixing: float


class RoundReport(NamedTuple):
    """The report of one round of one peer. `Accumulated`, `Update`, `Coordination` and `RoundPlan` explain the fields.

    Attributes:
        weight: How much the data of this peer counted in the update of the model (`data_weight`).
        mixed: For each neighbour whose vector this round used, the staleness of the exchange in rounds.
        is_carrying: Whether an unfinished exchange continues in the next round.
        bottleneck: None if all edges exchange whole models.
        links: The current model of the link to each neighbour with non-blocking exchanges.
        rate_factor: See `PeerState`.
    """

    peer: int
    round: int
    close_reason: str
    closed_by: int
    waited_for: tuple[int, ...]
    num_chunks: int
    num_samples: int
    loss_sum: float
    staleness: tuple[int, ...]
    num_received: int
    lost: Mapping[int, str]
    neighbor_distance: float | None
    active_matchings: tuple[int, ...]
    timing: Timing
    dropped: int = 0
    weight: float = 0.0
    mixed: Mapping[int, int] = MappingProxyType({})
    is_carrying: bool = False
    bottleneck: Bottleneck | None = None
    links: Mapping[int, LinkModel] = MappingProxyType({})
    rate_factor: float = 1.0

    @classmethod
    def of(
        cls,
        plan: RoundPlan,
        update: Update,
        coordination: Coordination,
        timing: Timing,
        state: PeerState,
        completed: Mapping[int, int],
    ) -> RoundReport:
        done = update.accumulated
        return cls(
            plan.peer,
            plan.round,
            done.close_reason,
            coordination.closed_by,
            coordination.waited_for,
            done.num_chunks,
            done.num_samples,
            done.loss_sum,
            done.staleness,
            update.num_received,
            update.lost,
            update.neighbor_distance,
            plan.active_matchings,
            timing,
            update.dropped,
            data_weight(update, state),
            {peer: staleness for peer, staleness in completed.items() if peer not in update.lost},
            bottleneck=state.bottleneck,
            rate_factor=state.rate_factor,
        )


def data_weight(update: Update, state: PeerState) -> float:
    """Return the weight of this peer's data in an update: its number of batches, divided by `Update.divisor`.

    With the weighting `peers`, a partial batch counts as a full one.
    """
    if state.weighting == "relative" and state.mean_samples:
        return state.relative_weight(update.accumulated.num_samples) * state.model_mass
    batches = update.accumulated.num_samples / state.batch_size
    return (math.ceil(batches) if state.weighting == "peers" else batches) / update.divisor


def advance(generator: RoundGenerator, answer: Answer | None) -> Effect | Update:
    """Run a round until its next effect, or to its end. Only this function may change the model.

    Args:
        answer: None starts the round.
    """
    try:
        return next(generator) if answer is None else generator.send(answer)
    except StopIteration as end:
        update: Update = end.value
        return update
