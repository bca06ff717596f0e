"""Records how the two ends of each carried exchange have used it."""

from __future__ import annotations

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
    """The result of an exchange at one peer. round: when it was mixed. weight: 0 if it was dropped. change: what it added."""

    peer: int
    round: int
    weight: float
    opened_at: float
    ended_at: float
    change: Tensor | int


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
        collect = carried.collect

        def record(round: int, observe: object) -> MixResult:
            handles = {j: transfer.exchange.handle for j, transfer in carried._transfers.items()}
            result: MixResult = collect(round, observe)
            for j, handle in handles.items():
                if j not in result.busy and handle.link is not None:
                    link = handle.link.session.tag_in ^ handle.link.session.tag_out
                    weight = pair.weight if (pair := result.pairs.get(j)) else 0.0
                    change = weight * _difference(peer, j, pair) if pair else 0
                    end = End(peer.peer, round, weight, handle._opened_at, time.monotonic(), change)
                    self.exchanges[link, handle.key].append(end)
            return result

        carried.collect = record

    def one_sided_change(self, round: int, first: int) -> Tensor | int:
        """Return the sum of what only one end of an exchange has added by this round, unless both ended before round `first`."""
        recent = (ends for ends in self.exchanges.values() if max(end.round for end in ends) >= first)
        mixed = ([end.change for end in ends if end.round <= round] for ends in recent)
        return sum(changes[0] for changes in mixed if len(changes) == 1)
