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

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Final, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, SecondMoment, Update
from grapevine.gossip.core.effects import Accumulated, Inbox
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing.formats import NOTHING, Mixing, MixingWrapper
from grapevine.wire.compression import PIECE, inner_bounds, pieces, wire_format
from grapevine.wire.slice_header import Span
from grapevine.wire.wire_dtype import WireDtype
from grapevine_topology import RoundPlan

INT8: Final = wire_format(WireDtype("int8"))
#: A received moment counts with at most this multiple of the largest own one in its piece. Otherwise a corrupt value would stop the
#: training of its elements. A healthy value that is larger needs one more exchange for each such factor.
MAX_RATIO: Final = 1e4
LARGEST: Final = 1e30
GROUP: Final = 32

_Parts: TypeAlias = list[tuple[Tensor, Tensor, float]]
_Piece: TypeAlias = tuple[int, Tensor, _Parts]


class MomentMixing(MixingWrapper):
    """Adds the second moments to the payloads of another format."""

    def __init__(
        self, state: PeerState, outliers: Outliers, models: Mixing, moments: Callable[[], Iterable[SecondMoment]]
    ) -> None:
        super().__init__(state, outliers, models)
        self._moments = moments
        self._scratch = torch.empty(min(PIECE, self._x.numel()))
        self._dtype = torch.float32  # of the model's payloads
        self._state = state
        # Payloads reuse their memory, because page faults cost more than the copy.
        self._buffers: dict[int, Tensor] = {}

    def num_bytes(self, span: Span) -> int:
        return self._head_bytes(span) + self._inner.num_bytes(span)

    def _head_bytes(self, span: Span) -> int:
        """Return how many bytes of a payload precede the model. Each tensor can add a scale, or two incomplete groups."""
        extra = 4 * len(inner_bounds(self._bounds, span))
        if self.has_few_bits:
            return _padded(2 * (span.size // GROUP) + 4 * (1 + span.size // PIECE) + extra)
        _, count = self._state.moment_part()
        return _padded(INT8.num_bytes(span.part(0, count).size) + extra) + 8 * (count > 1)

    def encode(self, spans: Mapping[int, Span]) -> dict[int, Tensor]:
        encode = self._encode_groups if self.has_few_bits else self._encode
        codes, payloads = {span: encode(span) for span in set(spans.values())}, dict[int, Tensor]()
        models = self._inner.encode(spans)
        for j, model in models.items():
            if id(model) not in payloads:  # neighbours often get the same tensor
                self._dtype, parts = model.dtype, [codes[spans[j]], model.view(torch.uint8)]
                payloads[id(model)] = torch.cat(parts, out=self._buffer(len(payloads), sum(map(len, parts))))
        return {j: payloads[id(model)] for j, model in models.items()}

    def _buffer(self, index: int, num_bytes: int) -> Tensor:
        if not num_bytes <= len(self._buffers.get(index, ())) <= 2 * num_bytes:
            self._buffers[index] = torch.empty(num_bytes, dtype=torch.uint8)
        return self._buffers[index][:num_bytes]

    def _encode(self, span: Span) -> Tensor:
        code, at = torch.zeros(self._head_bytes(span), dtype=torch.uint8), 0
        index, count = self._state.moment_part()
        if count > 1:
            code[-1], span = index, span.part(index, count)
        for start, values, parts in self._pieces(span, [_on_host(each) for each in self._moments_in(span)]):
            first = span.start + start
            wire = INT8.for_tensors(self._bounds, Span(first, first + len(values), span.total))
            wire.encode(_gather_(values, parts).sqrt_().sqrt_(), code[at:])
            at += wire.num_bytes(len(values))
        return code

    def _encode_groups(self, span: Span) -> Tensor:
        code, at = torch.zeros(self._head_bytes(span) // 2, dtype=torch.bfloat16), 0
        for start, values, parts in self._pieces(span, [_on_host(each) for each in self._moments_in(span)]):
            means, _ = self._groups(span.start + start, _gather_(values, parts))
            code[at : at + len(means)] = means
            at += len(means)
        return code.view(torch.uint8)

    def _groups(self, start: int, values: Tensor) -> tuple[Tensor, NDArray[np.int64]]:
        """Return the means and the sizes of the groups of a piece that begins at element `start`. Each tensor begins with a new group."""
        stop = start + len(values)
        first = self._bounds[bisect_right(self._bounds, start) - 1]
        bounds = start - (start - first) % GROUP, *inner_bounds(self._bounds, Span(start, stop, stop)), stop
        cuts = np.concatenate([*(np.arange(low, high, GROUP) for low, high in pairwise(bounds)), [stop]]) - start
        cuts[0] = 0
        sizes = np.diff(cuts)
        return torch.from_numpy(np.add.reduceat(values.numpy(), cuts[:-1]) / sizes.astype(np.float32)), sizes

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
        for j, weight in zip(plan.neighbors, plan.weights, strict=True):
            if j in spans and j not in update.lost:
                code = inbox.vectors[j][: self._head_bytes(spans[j])]
                average_ = self._average_groups_ if self.has_few_bits else self._average_
                average_(code, spans[j], min(max(weight, 0.0), 0.5))
        return update

    def _average_(self, code: Tensor, span: Span, weight: float) -> None:
        """Move the moments towards a neighbour's. Each result lies between the two, so it is never negative, even with MATCHA's weights."""
        span = span.part(int(code[-1]), self._state.moment_part()[1])
        if not (wire := INT8.for_tensors(self._bounds, span)).is_valid(code, span.size):
            return
        for start, values, parts in self._writable_pieces(span):
            largest = max((float(moment.max()) / correction for _, moment, correction in parts), default=0.0)
            wire.decode_piece(code, start, values).square_().square_().clamp_(max=min(MAX_RATIO * largest, LARGEST))
            for part, moment, correction in parts:
                # A neighbour that has taken no step sends zeros. Mixing them in each round would make this peer's steps grow.
                moment.lerp_(torch.where(part > 0, part.mul_(correction), moment), weight)

    def _average_groups_(self, code: Tensor, span: Span, weight: float) -> None:
        """Move the mean of each group towards a neighbour's, and keep the ratios within the group."""
        received = code.view(torch.bfloat16)
        for start, values, parts in self._writable_pieces(span):
            own, sizes = self._groups(span.start + start, _gather_(values, parts))
            theirs, received = received[: len(own)].float(), received[len(own) :]
            theirs = theirs.clamp(max=min(MAX_RATIO * float(own.max()), LARGEST)).where(theirs > 0, own)
            # A group without gradients, such as a token that only the neighbour has seen, gets equal values.
            shape = values.div_(torch.from_numpy(own.numpy().repeat(sizes))).nan_to_num_(1.0, 1.0)
            shape.mul_(torch.from_numpy(theirs.numpy().repeat(sizes)))
            for part, moment, correction in parts:
                moment.lerp_(part.mul_(correction), weight)

    def _writable_pieces(self, span: Span) -> Iterator[_Piece]:
        """Like `_pieces`, but afterwards copy the changed moments back to their device."""
        moments = self._moments_in(span)
        copies = [_on_host(each) for each in moments]
        yield from self._pieces(span, copies)
        for each, copy in zip(moments, copies, strict=True):
            if not each.values.is_cpu:
                each.values.copy_(copy.values)

    def _moments_in(self, span: Span) -> list[SecondMoment]:
        """Return the parts of the moments that lie in a span."""
        return [
            SecondMoment(low, high, each.values[low - each.start : high - each.start], each.correction)
            for each in self._moments()
            if (low := max(span.start, each.start)) < (high := min(span.stop, each.stop))
        ]

    def _pieces(self, span: Span, moments: list[SecondMoment]) -> Iterator[_Piece]:
        """Yield each piece of a span as (its start in the span, scratch memory, its moments).

        Each moment is given as (its part of the scratch memory, its values, its bias correction).
        """
        for start, stop in pieces(span.size):
            first, last, values, parts = span.start + start, span.start + stop, self._scratch[: stop - start], []
            for each in moments:
                if (low := max(first, each.start)) < (high := min(last, each.stop)):
                    moment = each.values[low - each.start : high - each.start]
                    parts.append((values[low - first : high - first], moment, each.correction))
            yield start, values, parts


def _gather_(values: Tensor, parts: _Parts) -> Tensor:
    """Fill the scratch memory of a piece with its moments after their bias correction, and return it."""
    values.zero_()
    for part, moment, correction in parts:
        torch.div(moment, correction, out=part)
    return values


def _padded(num_bytes: int) -> int:
    return -(-num_bytes // 8) * 8


def _on_host(moment: SecondMoment) -> SecondMoment:
    return moment._replace(values=moment.values.cpu())
