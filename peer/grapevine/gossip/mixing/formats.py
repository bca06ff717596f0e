"""How two neighbours encode and average their models, for each value of `--wire-dtype`.

W are the weights of the round, and Q(x) is the vector x after encoding and decoding:

    fp32         x_i <- W_ii x_i + sum_j W_ij x_j
    bf16, fp16   x_i <- x_i + sum_j W_ij (Q(x_j) - Q(x_i)). One end of an edge adds what the other subtracts, so the mean is kept.
    int8, top-k  only the changes of a vector are sent, as in CHOCO-SGD (replicas.py)

Without `--wire-dtype`, fast edges use fp32, and slow ones are quantized (references.py).

An exchange that completes in a later round (gossip/exchange/carrying.py) adds W_ij (x_j - x_i) of the models that were sent. An exchange
of a slice (gossip/exchange/slices.py) changes only its elements.

Payloads are in host memory. All arithmetic runs on the device of the model, one piece at a time.
"""

import itertools
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, Update, mix_, mixing_weights
from grapevine.gossip.core.effects import Accumulated, Exchange, Inbox, MixResult
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing.drift import DriftCorrection
from grapevine.wire.compression import PIECE, inner_bounds, pieces
from grapevine.wire.devices import Segments, beside
from grapevine.wire.slice_header import Span
from grapevine_topology import RoundPlan
from grapevine_topology.schedule import make_plan

NOTHING: Final[Mapping[int, Any]] = MappingProxyType({})


def agreed_plan(plan: RoundPlan, answer: MixResult) -> RoundPlan:
    """Return the plan with the weights on which the ends of the completed exchanges have agreed."""
    planned = dict(zip(plan.neighbors, plan.weights, strict=True))
    agreed = planned | {j: pair.weight for j, pair in answer.pairs.items()}
    return plan if agreed == planned else make_plan(plan.round, plan.peer, agreed)


class Mixing(ABC):
    """The base class of the formats. It encodes a peer's model for its neighbours, and mixes their payloads into it."""

    #: Whether a byte for each second moment would dominate a payload (moments.py).
    has_few_bits = False

    def __init__(self, state: PeerState, outliers: Outliers, drift: DriftCorrection | None = None) -> None:
        self._drift = drift
        self._x = state.params
        self._wire = state.wire
        self._outliers = outliers
        self._whole = Span.whole(state.params.numel())
        self._num_params, self._bounds = state.num_parameters, state.tensor_bounds
        self._scratch: Tensor | None = None

    def scratch(self) -> Tensor:
        """Return memory [3, n] on the model's device for the pieces of this format. The first call allocates it."""
        if self._scratch is None:
            self._scratch = self._x.new_empty(3, self._piece_size())
        return self._scratch

    def _piece_size(self) -> int:
        return min(PIECE, len(self._x))

    def num_bytes(self, span: Span) -> int:
        """Return the size of a payload with these elements."""
        return self._wire.num_bytes(span.size)

    @abstractmethod
    def encode(self, spans: Mapping[int, Span]) -> dict[int, Tensor]:
        """Return the payload for each neighbour, with these elements of the model."""

    def exchange(self, plan: RoundPlan) -> Exchange:
        """Return the exchange of the whole models with the neighbours of this round."""
        send = self.encode(dict.fromkeys(plan.neighbors, self._whole))
        dtype = next((payload.dtype for payload in send.values()), torch.float32)
        return Exchange(0, send, {j: payload.numel() for j, payload in send.items()}, atomic=True, dtype=dtype)

    @abstractmethod
    def mix_(
        self,
        plan: RoundPlan,
        inbox: Inbox,
        done: Accumulated,
        late: Mapping[int, Tensor] = NOTHING,
        spans: Mapping[int, Span] = NOTHING,
    ) -> Update:
        """Average this peer's model with the received ones, in place, and return an `Update` that reports the work `done`.

        Args:
            late: For each exchange of an earlier round, the payload that this peer has sent.
            spans: The elements of each exchange. The default is the whole model.
        """

    def _add_difference_(self, j: int, start: int, sent: Tensor, theirs: Tensor, weight: float) -> None:
        """Add `weight * (theirs - sent)` of an exchange with peer j to the elements from `start` on.

        A running variance may have shrunk since it was sent. So if a buffer has no negative element in any of the three models, it
        skips the changes that would give it one. These elements do not keep the mean.
        """
        x = self._x[start : start + len(sent)]
        sent, theirs = beside(sent, x), beside(theirs, x)
        difference = theirs - sent
        if (first := max(self._num_params - start, 0)) < len(x):
            inner = inner_bounds(self._bounds, Span(start + first, start + len(x), len(self._x)))
            tensors = Segments(np.array([start + first, *inner, start + len(x)]) - start - first, x)
            lowest = x[first:].minimum(sent[first:]).minimum(theirs[first:])
            is_signed = tensors.spread(tensors.largest(lowest.neg_().clamp_(min=0))) > 0
            difference[first:].masked_fill_((x[first:].add(difference[first:], alpha=weight) < 0) & ~is_signed, 0.0)
        x.add_(difference, alpha=weight)
        if self._drift is not None:
            self._drift.add(j, start, difference, weight)

    def edges(self) -> Mapping[Any, Any]:
        """Return the state of the edges, for a checkpoint."""
        return {}

    def restore_edges(self, edges: Mapping[Any, Any]) -> None:  # noqa: B027, most formats have no state
        """Restore the result of `edges`."""

    def retain_neighbors(self, peers: Collection[int]) -> None:  # noqa: B027, most formats have no state
        """Free the state of all other edges."""


class PlainMixing(Mixing):
    """Mixing with the format fp32. A model on the host is sent without a copy."""

    def __init__(self, state: PeerState, outliers: Outliers, drift: DriftCorrection | None = None) -> None:
        super().__init__(state, outliers, drift)
        self._on_host = self._x if self._x.is_cpu else torch.empty_like(self._x, device="cpu")

    def encode(self, spans: Mapping[int, Span]) -> dict[int, Tensor]:
        for span in set() if self._x.is_cpu else set(spans.values()):
            _part(self._on_host, span).copy_(_part(self._x, span))
        return {j: _part(self._on_host, span) for j, span in spans.items()}

    def mix_(
        self,
        plan: RoundPlan,
        inbox: Inbox,
        done: Accumulated,
        late: Mapping[int, Tensor] = NOTHING,
        spans: Mapping[int, Span] = NOTHING,
    ) -> Update:
        accepted, lost = {}, dict(inbox.lost)
        for j, theirs in sorted(inbox.vectors.items()):
            span = spans.get(j, self._whole)
            sent = late.get(j, _part(self._x, span))
            if (why := self._outliers.refusal(j, sent, theirs, span=span, like=self._x)) is None:
                accepted[j] = span
            else:
                lost[j] = why
        self._average_(plan, inbox.vectors, {j: span for j, span in accepted.items() if j not in late})
        for j, weight in zip(plan.neighbors, plan.weights, strict=True):
            if j in late and j in accepted:
                span, theirs = accepted[j], inbox.vectors[j]
                for start, stop in pieces(span.size):
                    self._add_difference_(j, span.start + start, late[j][start:stop], theirs[start:stop], weight)
        return Update(done, lost, len(accepted), self._outliers.distance())

    def _average_(self, plan: RoundPlan, vectors: Mapping[int, Tensor], spans: Mapping[int, Span]) -> None:
        """Mix the exchanges that were on time. Where their slices overlap, all must see the values that this peer has sent."""
        for j, weight in zip(plan.neighbors, plan.weights, strict=True):
            if j in spans and self._drift is not None and self._drift.follows(j):
                mine = _part(self._x, spans[j])
                for start, stop in pieces(len(mine)):
                    difference = beside(vectors[j][start:stop], mine) - mine[start:stop]
                    self._drift.add(j, spans[j].start + start, difference, weight)
        bounds = sorted({bound for span in spans.values() for bound in (span.start, span.stop)})
        for start, stop in itertools.pairwise(bounds):
            covering = {j: span.start for j, span in spans.items() if span.start <= start < span.stop}
            if parts := {j: vectors[j][start - first : stop - first] for j, first in covering.items()}:
                mix_(self._x[start:stop], *mixing_weights(plan, parts), parts)


def _part(vector: Tensor, span: Span) -> Tensor:
    return vector if span.is_whole else vector[span.start : span.stop]


class RoundedMixing(Mixing):
    """Mixing with bf16 and fp16. This peer decodes its own payload too, so that both ends of an edge use the same rounded values."""

    def __init__(self, state: PeerState, outliers: Outliers, drift: DriftCorrection | None = None) -> None:
        super().__init__(state, outliers, drift)
        self._payload = self._wire.new_payload(self._x.numel())
        self._sent: dict[int, Tensor] = {}

    def encode(self, spans: Mapping[int, Span]) -> dict[int, Tensor]:
        payloads = {span: self._encode(span) for span in set(spans.values())}
        self._sent = {j: payloads[span] for j, span in spans.items()}
        return self._sent

    def _encode(self, span: Span) -> Tensor:
        payload = self._payload if span.is_whole else self._wire.new_payload(span.size)
        return self._wire.encode(self._x[span.start : span.stop], payload)

    def mix_(
        self,
        plan: RoundPlan,
        inbox: Inbox,
        done: Accumulated,
        late: Mapping[int, Tensor] = NOTHING,
        spans: Mapping[int, Span] = NOTHING,
    ) -> Update:
        lost, accepted, sent = dict(inbox.lost), {}, {**self._sent, **late}
        for j in sorted(inbox.vectors):
            span = spans.get(j, self._whole)
            why = self._outliers.refusal_of_pieces(j, self._decoded(sent[j], inbox.vectors[j], span), span=span)
            if why is None:
                accepted[j] = span
            else:
                lost[j] = why
        _, weights = mixing_weights(plan, accepted)
        for j, span in accepted.items():
            at = span.start
            for mine, theirs in self._decoded(sent[j], inbox.vectors[j], span):
                self._add_difference_(j, at, mine, theirs, weights[j])
                at += mine.numel()
        return Update(done, lost, len(accepted), self._outliers.distance())

    def _decoded(self, sent: Tensor, payload: Tensor, span: Span) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the decoded pieces of (the own model, that of a neighbour). They are valid until the next two are requested."""
        for start, stop in pieces(span.size):
            mine, theirs = self.scratch()[:2, : stop - start]
            yield self._wire.decode_piece(sent, start, mine), self._wire.decode_piece(payload, start, theirs)
