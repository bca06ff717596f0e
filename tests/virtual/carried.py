"""Records how the two ends of each carried exchange have used it."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import Any, NamedTuple

from grapevine.daemon.peer import Peer
from grapevine.protocols.gossip.effects import MixResult


class End(NamedTuple):
    """The result of an exchange at one peer. round: when it was mixed. weight: 0 if it was dropped."""

    peer: int
    round: int
    weight: float
    opened_at: float
    ended_at: float


class CarriedLog:
    def __init__(self) -> None:
        self.exchanges: dict[object, list[End]] = defaultdict(list)

    def watch(self, peer: Peer) -> None:
        carried: Any = peer.runner.host.carried
        collect = carried.collect

        def record(round: int, observe: object) -> MixResult:
            handles = {j: transfer.exchange.handle for j, transfer in carried._transfers.items()}
            result: MixResult = collect(round, observe)
            for j, handle in handles.items():
                if j not in result.busy and handle.link is not None:
                    link = handle.link.session.tag_in ^ handle.link.session.tag_out
                    weight = result.pairs[j].weight if j in result.pairs else 0.0
                    end = End(peer.peer, round, weight, handle._opened_at, time.monotonic())
                    self.exchanges[link, handle.key].append(end)
            return result

        carried.collect = record

    def unbalanced_rounds(self, first: int, last: int) -> set[int]:
        """Return the rounds in this range after which only one end has mixed some exchange."""
        unbalanced: set[int] = set()
        for ends in self.exchanges.values():
            rounds = sorted(end.round for end in ends if end.weight)
            if rounds and rounds[-1] >= first:
                unbalanced.update(range(rounds[0], rounds[1] if len(rounds) > 1 else last + 1))
        return unbalanced
