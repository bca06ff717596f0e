"""Records how the two ends of each carried exchange have used it."""

import copy
import time
from collections import defaultdict
from typing import Any, NamedTuple

import torch
from torch import Tensor

from grapevine.gossip.core.effects import MixResult, ModelPair
from grapevine.gossip.exchange.slices import are_equal
from grapevine.tasks.peer import TaskPeer
from grapevine.wire.slice_header import Span


class End(NamedTuple):
    """The result of an exchange at one peer.

    Attributes:
        round: When it was mixed.
        weight: 0 if it was dropped. It lacks the factor for the masses.
        change: What it added.
        has_masses: Whether that factor is below 1.
    """

    peer: int
    round: int
    weight: float
    opened_at: float
    ended_at: float
    change: Tensor | int
    has_masses: bool


def _difference(peer: TaskPeer, j: int, pair: ModelPair) -> Tensor:
    """Return the neighbour's model minus this peer's, in the elements of an exchange that is about to be mixed."""
    if pair.own is None or pair.remote is None:
        return pair.received - pair.sent
    difference, span = torch.zeros_like(peer.runner.master.params), slice(pair.own.start, pair.own.stop)
    if not are_equal(pair.own, pair.remote) or not pair.sent.numel():
        return difference
    if pair.sent.dtype == torch.float32:
        difference[span] = pair.received - pair.sent
    elif pair.own.is_quantized:
        mixing = copy.copy(peer.parts.algorithm._references)  # type: ignore[attr-defined]
        mixing._x, mixing._edges, mixing._outliers = difference, {}, copy.deepcopy(mixing._outliers)
        mixing._mix_with(j, pair.sent, pair.received, 1.0, Span(span.start, span.stop, len(difference)))
    return difference


class CarriedLog:
    def __init__(self) -> None:
        self.exchanges: dict[object, list[End]] = defaultdict(list)

    def watch(self, peer: TaskPeer) -> None:
        carried: Any = peer.runner.interpreter.carried
        collect, weigh = carried.collect, carried._exchanger._weigh
        unweighted: dict[tuple[int, float], float] = {}

        def record_weight(j: int, agreed: float, header: object) -> float:
            applied: float = weigh(j, agreed, header)
            assert 0 <= applied <= agreed
            unweighted[j, applied] = agreed
            return applied

        def record(round: int, observe: object) -> MixResult:
            handles = {j: transfer.exchange.handle for j, transfer in carried._transfers.items()}
            unweighted.clear()
            result: MixResult = collect(round, observe)
            for j, handle in handles.items():
                if j not in result.busy and handle.link is not None:
                    link = handle.link.session.tag_in ^ handle.link.session.tag_out
                    weight = pair.weight if (pair := result.pairs.get(j)) else 0.0
                    change = weight * _difference(peer, j, pair) if pair else 0
                    agreed = unweighted.get((j, weight), weight)
                    end = End(peer.peer, round, agreed, handle._opened_at, time.monotonic(), change, agreed != weight)
                    self.exchanges[link, handle.key].append(end)
            return result

        carried.collect, carried._exchanger._weigh = record, record_weight

    def one_sided_change(self, round: int, first: int) -> Tensor | int:
        """Return what one end of an exchange has added by this round, and the other end has not subtracted.

        That is all of it if the other end has not mixed yet, and a part if their masses differ. Exchanges that have ended before
        round `first` do not count.
        """
        recent = (ends for ends in self.exchanges.values() if max(end.round for end in ends) >= first)
        mixed = ([end for end in ends if end.round <= round] for ends in recent)
        return sum(
            end.change for ends in mixed for end in ends if len(ends) == 1 or any(each.has_masses for each in ends)
        )
