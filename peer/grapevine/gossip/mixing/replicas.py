"""The copies of models (replicas) that two neighbours store, so that they can send each other only the changes of their models.

This is CHOCO-SGD (Koloskova, Stich, Jaggi 2019, arXiv 1902.00340, algorithms 1 and 2), with separate replicas for each edge.

A replica is an approximate copy of a peer's vector, which both ends of an edge have. Each end of an edge (i, j) stores two replicas: that
of its own vector (`own_replica`) and that of the neighbour's vector (`neighbor_replica`). In each round, peer i sends the compressed
difference C(x_i - own_replica). Both ends then add both payloads to their replicas. So the own replica at i stays bit for bit equal to the
neighbour replica at j. The part of a difference that C omits is still in the difference of the next round. This is called error feedback.

In the paper, all neighbours share one replica of each peer, so all of them must receive each payload. Here each edge has its own replicas.
So one edge can be lost, or be inactive in a round of MATCHA, and the other edges of the peer are not affected.

**Stamps.** The replicas of the two ends can become different. A process may restart, and in rare cases an exchange counts on only one end,
which no protocol can exclude (grapevine/transport/exchange.py). So each payload begins with a stamp of 8 bytes, which identifies the
replicas of its sender. The stamp is a hash of the initial vector plus the number of payloads added since. Equal stamps mean equal replicas.
If the stamps differ, or a payload is invalid, the peers mix nothing and drop the exchange (reasons `restarted` and `corrupt`). Both ends
then reset the replicas to zeros and the stamp to 0. All payloads have the same size, so this reset needs no further messages and costs one
round.

Memory: two vectors [d] and a payload for each edge, and the initial vector [d]. Only the replicas can be on an accelerator.
"""

import hashlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, Update
from grapevine.gossip.core.effects import Accumulated, Inbox
from grapevine.gossip.core.outliers import CORRUPT, Outliers
from grapevine.gossip.core.spare_memory import edited_beside
from grapevine.gossip.mixing.drift import DriftCorrection
from grapevine.gossip.mixing.formats import NOTHING, Mixing
from grapevine.wire.compression import WireFormat, pieces
from grapevine.wire.devices import beside
from grapevine.wire.slice_header import Span
from grapevine_topology import RoundPlan

STAMP_BYTES: Final = 8


@dataclass(slots=True)
class _Edge:
    """The replicas [d] of one edge, their stamp, and the payload of this peer in this round."""

    own_replica: Tensor
    neighbor_replica: Tensor
    payload: Tensor
    stamp: int

    def restart(self) -> None:
        self.own_replica.zero_()
        self.neighbor_replica.zero_()
        self.stamp = 0


class ReplicaMixing(Mixing):
    """Mixing with int8 and top-k: x_i <- x_i + gamma sum_j W_ij (replica of x_j - replica of x_i), with gamma = --consensus-step.

    The replicas of an edge are created when its two peers first exchange. They begin with the first model of each peer.
    """

    def __init__(self, state: PeerState, outliers: Outliers, drift: DriftCorrection | None = None) -> None:
        super().__init__(state, outliers, drift)
        self._gamma, self._spare = state.consensus_step, state.spare
        self._start = state.params.to("cpu", copy=True)
        digest = hashlib.blake2b(self._start.numpy().data, digest_size=STAMP_BYTES).digest()
        self._first_stamp = int.from_bytes(digest, "little") | 1 << 63  # greater than all stamps after a reset
        self._edges: dict[int, _Edge] = {}

    def num_bytes(self, span: Span) -> int:
        return STAMP_BYTES + self._format(span).num_bytes(span.size)

    def _format(self, span: Span) -> WireFormat:
        return self._wire.for_tensors(self._bounds, span)

    def encode(self, spans: Mapping[int, Span]) -> dict[int, Tensor]:
        for j, (start, stop, _) in spans.items():
            edge = self._edges.get(j)
            if edge is None:
                edge = self._edges[j] = self._new_edge()
            edge.payload[:STAMP_BYTES] = _bytes(edge.stamp)
            self._format(spans[j]).encode(
                self._x[start:stop], edge.payload[STAMP_BYTES:], minus=edge.own_replica[start:stop]
            )
        return {j: self._edges[j].payload[: self.num_bytes(span)] for j, span in spans.items()}

    def mix_(
        self,
        plan: RoundPlan,
        inbox: Inbox,
        done: Accumulated,
        late: Mapping[int, Tensor] = NOTHING,
        spans: Mapping[int, Span] = NOTHING,
    ) -> Update:
        """Mix the received changes. A late one needs no special care, because an edge keeps its payload until its exchange ends."""
        lost = dict(inbox.lost)
        weights = dict(zip(plan.neighbors, plan.weights, strict=True))
        for j in sorted(inbox.vectors):
            why = self._mix_with(j, inbox.vectors[j], self._gamma * weights[j], spans.get(j, self._whole))
            if why is not None:
                lost[j] = why
        num_received = len(inbox.vectors.keys() - lost.keys())
        return Update(done, lost, num_received, self._outliers.distance())

    def _mix_with(self, j: int, theirs: Tensor, weight: float, span: Span) -> str | None:
        """Add both payloads to the replicas, and move the model towards that of neighbour j. Return None, or why it did not move.

        After `restarted` and `corrupt`, both ends reset their replicas. After `outlier`, the replicas stay valid."""
        edge, wire = self._edges[j], self._format(span)
        x, mine, other = (each[span.start : span.stop] for each in (self._x, edge.own_replica, edge.neighbor_replica))
        if not torch.equal(edge.payload[:STAMP_BYTES], theirs[:STAMP_BYTES]):
            why: str | None = "restarted"
        elif not wire.is_valid(theirs[STAMP_BYTES:], span.size):
            why = CORRUPT
        else:
            why = self._outliers.refusal_of_pieces(j, self._update(wire, edge, theirs, mine, other), span=span)
        if why in ("restarted", CORRUPT):
            edge.restart()
            self._outliers.forget(j)  # after a reset, the replicas differ by more than before
        elif why is None:
            for start, stop in pieces(span.size):
                difference = beside(other[start:stop], x) - beside(mine[start:stop], x)
                x[start:stop].add_(difference, alpha=weight)
                if self._drift is not None:
                    self._drift.add(j, span.start + start, difference, weight)
        return why

    def _update(
        self, wire: WireFormat, edge: _Edge, theirs: Tensor, mine: Tensor, other: Tensor
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Add both payloads to these parts of the two replicas, piece by piece. Yield each new pair of pieces."""
        for start, stop in pieces(mine.numel()):
            scratch = self.scratch()[0, : stop - start]
            with edited_beside(mine[start:stop], scratch) as own, edited_beside(other[start:stop], scratch) as remote:
                own.add_(wire.decode_piece(edge.payload[STAMP_BYTES:], start, scratch))
                remote.add_(wire.decode_piece(theirs[STAMP_BYTES:], start, scratch))
            yield own, remote
        edge.stamp = (edge.stamp + 1) % (1 << 64)

    def edges(self) -> Mapping[Any, Any]:
        return {j: [edge.own_replica, edge.neighbor_replica, edge.stamp] for j, edge in self._edges.items()}

    def retain_neighbors(self, peers: Collection[int]) -> None:
        """Free the replicas of all other edges. If such an edge returns, the stamps show whether its other end has done the same."""
        for j in [j for j in self._edges if j not in peers]:
            del self._edges[j]
            self._outliers.forget(j)

    def restore_edges(self, edges: Mapping[Any, Any]) -> None:
        for j, (mine, theirs, stamp) in edges.items():
            edge = self._edges[j] = self._new_edge()
            edge.own_replica.copy_(mine)
            edge.neighbor_replica.copy_(theirs)
            edge.stamp = int(stamp)

    def _new_edge(self) -> _Edge:
        # A slice can need a scale for each bound that the blocks of the whole model happen to share.
        payload = torch.empty(self.num_bytes(self._whole) + 4 * len(self._bounds), dtype=torch.uint8, device="cpu")
        own, remote = (self._spare.zeros(len(self._x), self._x).copy_(self._start) for _ in range(2))
        return _Edge(own, remote, payload, self._first_stamp)


def _bytes(stamp: int) -> Tensor:
    return torch.tensor(list(stamp.to_bytes(STAMP_BYTES, "little")), dtype=torch.uint8, device="cpu")
