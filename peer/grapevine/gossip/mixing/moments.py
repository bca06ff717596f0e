"""Neighbours also average Adam's second moments, for the same elements as their models (option --mix-moments).

Adam divides each element of a step by the root of its second moment. With non-IID data, the peers' moments differ. The mean of their steps
then no longer follows the mean gradient: a peer with large gradients, such as the only one with a rare class, is outvoted. With a common
moment, the mean step is again linear in the gradients. Unlike the gradients, the moments are sent with the model, so they need no second
wait.

A payload has the moments, padded to a multiple of 8 bytes, and then the payload of the model. The moments are sent after their bias
correction, because a straggler has taken fewer steps. Their fourth roots are quantized to int8, which covers ten orders of magnitude in
a block. A block never spans two tensors.

With `PeerState.moment_part`, a payload has only one part of these moments, followed by 8 bytes that end with the index of the part.

On a quantized edge, a payload instead has the bfloat16 mean of each group of 32 moments. The receiver scales its group towards that mean.
Non-IID data mostly changes the moments of whole rows, such as that of a class or a token.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import pairwise
from operator import attrgetter
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, SecondMoment, Update
from grapevine.gossip.core.effects import Accumulated, Inbox
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing.formats import NOTHING, Mixing
from grapevine.wire.compression import inner_bounds, pieces, wire_format
from grapevine.wire.devices import beside
from grapevine.wire.quantizer import Packing
from grapevine.wire.slice_header import Span
from grapevine.wire.wire_dtype import WireDtype
from grapevine_topology import RoundPlan

INT8: Final = wire_format(WireDtype("int8"))
#: A received moment counts with at most this multiple of the largest own one in its piece. Otherwise a corrupt value would stop the
#: training of its elements. A healthy value that is larger needs one more exchange for each such factor.
MAX_RATIO: Final = 1e4
LARGEST: Final = 1e30
GROUP: Final = 32

#: The moments of a piece, each as (its part of the scratch memory, its values, its bias correction).
type _Parts = list[tuple[Tensor, Tensor, float]]


class MomentMixing(Mixing):
    """Adds the second moments to the payloads of another format, which keeps the state of the edges. It computes on their device."""

    def __init__(
        self, state: PeerState, outliers: Outliers, models: Mixing, moments: Callable[[], Iterable[SecondMoment]]
    ) -> None:
        super().__init__(state, outliers)
        self._inner, self._moments = models, moments
        self._groups = Packing(pairwise(self._bounds), GROUP)
        self._dtype = torch.float32  # of the model's payloads
        self._state = state
        # Payloads reuse their memory, because page faults cost more than the copy.
        self._buffers: dict[int, Tensor] = {}

    def edges(self) -> Mapping[Any, Any]:
        return self._inner.edges()

    def restore_edges(self, edges: Mapping[Any, Any]) -> None:
        self._inner.restore_edges(edges)

    def retain_neighbors(self, peers: Collection[int]) -> None:
        self._inner.retain_neighbors(peers)

    def num_bytes(self, span: Span) -> int:
        return self._head_bytes(span) + self._inner.num_bytes(span)

    def _head_bytes(self, span: Span) -> int:
        """Return how many bytes of a payload precede the model. In int8, each tensor can add a scale."""
        if self._inner.has_few_bits:
            return _padded(2 * self._groups.num_blocks(span))
        _, count = self._state.moment_part()
        return _padded(INT8.num_bytes(span.part(0, count).size) + 4 * len(inner_bounds(self._bounds, span))) + 8 * (
            count > 1
        )

    def _sorted_moments(self) -> list[SecondMoment]:
        return sorted(self._moments(), key=attrgetter("start"))

    def _memory(self, moments: list[SecondMoment]) -> Tensor:
        """Return scratch memory beside the moments. They are on the host if they do not fit on the model's device."""
        scratch = self._inner.scratch()
        return (
            torch.empty_like(scratch, device="cpu")
            if moments and moments[0].values.is_cpu != scratch.is_cpu
            else scratch
        )

    def encode(self, spans: Mapping[int, Span]) -> dict[int, Tensor]:
        encode, moments = self._encode_groups if self._inner.has_few_bits else self._encode, self._sorted_moments()
        codes, payloads = {span: encode(span, moments) for span in set(spans.values())}, dict[int, Tensor]()
        models = self._inner.encode(spans)
        for j, model in models.items():
            if id(model) not in payloads:  # neighbours often get the same tensor
                self._dtype, parts = model.dtype, [codes[spans[j]], model.view(torch.uint8)]
                payloads[id(model)] = torch.cat(parts, out=self._buffer(len(payloads), sum(map(len, parts))))
        return {j: payloads[id(model)] for j, model in models.items()}

    def _buffer(self, index: int, num_bytes: int) -> Tensor:
        if not num_bytes <= len(self._buffers.get(index, ())) <= 2 * num_bytes:
            self._buffers[index] = torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
        return self._buffers[index][:num_bytes]

    def _encode(self, span: Span, moments: list[SecondMoment]) -> Tensor:
        code, at = torch.zeros(self._head_bytes(span), dtype=torch.uint8, device="cpu"), 0
        index, count = self._state.moment_part()
        if count > 1:
            code[-1], span = index, span.part(index, count)
        for part, values, _ in self._gathered(span, moments):
            wire = INT8.for_tensors(self._bounds, part)
            wire.encode(values.sqrt_().sqrt_(), code[at:])
            at += wire.num_bytes(len(values))
        return code

    def _encode_groups(self, span: Span, moments: list[SecondMoment]) -> Tensor:
        code = torch.zeros(self._head_bytes(span) // 2, dtype=torch.bfloat16, device="cpu")
        for groups, _, means, _ in self._gathered_groups(span, moments):
            code[groups] = means.bfloat16()
        return code.view(torch.uint8)

    def mix_(
        self,
        plan: RoundPlan,
        inbox: Inbox,
        done: Accumulated,
        late: Mapping[int, Tensor] = NOTHING,
        spans: Mapping[int, Span] = NOTHING,
    ) -> Update:
        spans = {j: spans.get(j, self._whole) for j in inbox.vectors}

        def models(payloads: Mapping[int, Tensor]) -> dict[int, Tensor]:
            return {j: payloads[j][self._head_bytes(spans[j]) :].view(self._dtype) for j in payloads if j in spans}

        update = self._inner.mix_(plan, Inbox(models(inbox.vectors), inbox.lost), done, models(late), spans)
        average_, moments = (
            self._average_groups_ if self._inner.has_few_bits else self._average_,
            self._sorted_moments(),
        )
        for j, weight in zip(plan.neighbors, plan.weights, strict=True):
            if j in spans and j not in update.lost:
                average_(inbox.vectors[j][: self._head_bytes(spans[j])], spans[j], moments, min(max(weight, 0.0), 0.5))
        return update

    def _average_(self, code: Tensor, span: Span, moments: list[SecondMoment], weight: float) -> None:
        """Move the moments towards a neighbour's. Each result lies between the two, so it is never negative, even with MATCHA's weights."""
        span = span.part(int(code[-1]), self._state.moment_part()[1])
        if not (wire := INT8.for_tensors(self._bounds, span)).is_valid(code, span.size):
            return
        for part, values, parts in self._gathered(span, moments):
            theirs = wire.decode_piece(code, part.start - span.start, torch.empty_like(values)).square_().square_()
            # A neighbour that has taken no step sends zeros. Mixing them in each round would make this peer's steps grow.
            torch.where(theirs > 0, _limited(theirs, values), values, out=values)
            _lerp_(parts, weight)

    def _average_groups_(self, code: Tensor, span: Span, moments: list[SecondMoment], weight: float) -> None:
        """Move the mean of each group towards a neighbour's, and keep the ratios within the group."""
        for groups, values, own, parts in self._gathered_groups(span, moments):
            theirs = beside(code.view(torch.bfloat16)[groups], own).float()
            theirs = _limited(theirs, own).where(theirs > 0, own)
            # A group without gradients, such as a token that only the neighbour has seen, gets equal values.
            values.div_(own.unsqueeze(1)).nan_to_num_(1.0, 1.0).mul_(theirs.unsqueeze(1))
            _lerp_(parts, weight)

    def _gathered(self, span: Span, moments: list[SecondMoment]) -> Iterator[tuple[Span, Tensor, _Parts]]:
        """Yield each piece of a span as (its elements, its moments after their bias correction in scratch memory, their parts)."""
        scratch = self._memory(moments)[0]
        for start, stop in pieces(span.size):
            part, values = Span(span.start + start, span.start + stop, span.total), scratch[: stop - start].zero_()
            yield part, values, _gather_(values, part.start, moments)

    def _gathered_groups(
        self, span: Span, moments: list[SecondMoment]
    ) -> Iterator[tuple[slice, Tensor, Tensor, _Parts]]:
        """Like `_gathered`, but yield (the numbers of the groups, their values [n, GROUP], their means [n], the parts)."""
        scratch = self._memory(moments)[:2]
        for piece in self._groups.pieces(span, scratch.shape[1]):
            both = scratch[:, : len(piece.blocks) * GROUP].zero_()
            parts: _Parts = []
            values, is_element = both[:, piece.used]
            for elements, places in self._groups.runs(piece.places):
                parts += _gather_(values[places], elements.start, moments)
                is_element[places].fill_(1.0)
            sums, counts = torch.unflatten(both, 1, (-1, GROUP)).sum(2)
            yield slice(piece.blocks.start, piece.blocks.stop), both[0].view(-1, GROUP), sums / counts, parts


def _gather_(values: Tensor, start: int, moments: list[SecondMoment]) -> _Parts:
    """Copy the moments of the elements from `start` on to `values`, after their bias correction."""
    parts: _Parts = []
    stop = start + len(values)
    for each in moments[bisect_right(moments, start, key=attrgetter("stop")) :]:
        if each.start >= stop:
            break
        low, high = max(start, each.start), min(stop, each.stop)
        part, moment = values[low - start : high - start], each.values[low - each.start : high - each.start]
        parts.append((torch.div(moment, each.correction, out=part), moment, each.correction))
    return parts


def _limited(theirs: Tensor, own: Tensor) -> Tensor:
    return theirs.minimum(own.max().mul_(MAX_RATIO).clamp_(max=LARGEST))


def _lerp_(parts: _Parts, weight: float) -> None:
    """Move each moment towards the values in its part of the scratch memory."""
    for part, moment, correction in parts:
        moment.lerp_(part.mul_(correction), weight)


def _padded(num_bytes: int) -> int:
    return -(-num_bytes // 8) * 8
