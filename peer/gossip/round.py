"""The report of a finished round, and the function that lets an algorithm continue its round.

Only `advance` may change the model of a peer. Metrics, log, status page and summary are all computed from the reports.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from grapevine.gossip.algorithm import PeerState, RoundGenerator, Update
from grapevine.gossip.coordination import Coordination
from grapevine.gossip.effects import Answer, Effect
from grapevine.topology import RoundPlan


class Timing(NamedTuple):
    """How long one round of a peer took, and how this time was used. All values are in seconds on the host's clock.

    began: when the round began, counted from the start of training.
    total: from the beginning to the end of the round.
    computing: from the start of the first gradient until this peer finished its batch, or until the round closed if that was earlier.
    accumulating: from the start of the first gradient until the round closed. accumulating - computing is the time that the peer waited for
    others.
    exchanging: from the close until all vectors were exchanged. This includes the time to encode and check vectors.
    mixing: the time in the algorithm's own calculations.

    Computing, waiting, exchanging and mixing do not overlap. The rest of `total` is overhead of the host.
    """

    began: float
    total: float
    computing: float
    accumulating: float
    exchanging: float
    mixing: float


class RoundReport(NamedTuple):
    """The report of one finished round of one peer.

    close_reason: why the round ended, a value of `CloseReason`.
    closed_by, waited_for: the first peer that closed the round, and the peers for which this peer waited, as in `Coordination`.
    num_chunks, num_samples, loss_sum, staleness: what this peer computed, as in `Accumulated`.
    num_received, lost, neighbor_distance, dropped: the results of the exchanges, as in `Update`.
    active_matchings: which groups of edges were used in this round, as in `RoundPlan`.
    weight: how much the data of this peer counted in the update of the model (`data_weight`).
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

    @classmethod
    def of(
        cls, plan: RoundPlan, update: Update, coordination: Coordination, timing: Timing, state: PeerState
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
        )


def data_weight(update: Update, state: PeerState) -> float:
    """Return how much the data of this peer count in the update of the model in one round, in comparison with other peers and rounds.

    With weighting `samples`, this is the number of batches, which can be a fraction. With weighting `peers`, it is the number of steps, and
    an unfinished batch counts as a whole one. If the update divides a sum over all peers by a number, the result is divided by the same
    number.
    """
    batches = update.accumulated.num_samples / state.batch_size
    return (batches if state.weighting == "samples" else math.ceil(batches)) / update.divisor


def advance(generator: RoundGenerator, answer: Answer | None) -> Effect | Update:
    """Run the generator of a round until it yields the next effect (an action that its host carries out), or to its end. Return the effect,
    or the result of the round.

    answer: the answer to the last effect. None starts the generator. Raises RoundBroken if the round can't be completed.
    """
    try:
        return next(generator) if answer is None else generator.send(answer)
    except StopIteration as end:
        update: Update = end.value
        return update
