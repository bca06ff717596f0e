"""The format of slow edges: both ends keep the same float16 reference r, and send their quantized differences to it.

    q_i = quantize(x_i - r)              sent to the neighbour (wire/quantizer.py)
    x_i <- x_i + W_ij a (q_j - q_i)      one end adds what the other subtracts, so the mean is kept
    r   <- float16(r + (q_i + q_j) / 2)  the same bits at both ends, whatever their weights

**Shrinkage.** If r is old, the two models can be much closer to each other than one quantization step. Then q_j - q_i is a whole step in
a fraction p of the elements, where the true difference is only about p steps. So each block has the factor a = min(1, p), with p
estimated as the mean square of q_j - q_i in steps. Each exchange brings r closer to the models, so a soon reaches 1.

**Outer momentum.** The reference moves as far as the two models have moved since the last exchange of these elements. Each end adds a
part of that move to its parameters, so the next move contains it again (outer_momentum.py). In each block, the repeated move is at most as
long as the distance between the models. Otherwise a new edge would repeat the whole way from the initial model.

**Origin.** A reference begins as the initial model, so an edge mixes from the start of a run. Later, a new edge needs a few passes.
If the two peers have different initial models, the reference begins as zeros.

**Agreement.** An exchange can count at only one end, and a peer can restart or free a reference. So a payload has a checksum of the span's
reference. If the checksums differ, the ends mix nothing (reason `restarted`), and reset that span. If only one end has a new reference,
they reset all of it. Every decision depends only on the two payloads, so both ends make the same one.

A payload has a `_Header`, the span's small buffers in float32, and the `Code` of its blocks.

The references are in host memory: 2 bytes per element for the origin, and for each of at most MAX_EDGES edges. The model's device does
the arithmetic, in operations that round alike on all devices.
"""

import math
import struct
import zlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, Update
from grapevine.gossip.core.effects import Accumulated, Inbox
from grapevine.gossip.core.outliers import CORRUPT, Outliers, SumOfSquares
from grapevine.gossip.mixing.drift import DriftCorrection
from grapevine.gossip.mixing.formats import NOTHING, Mixing
from grapevine.wire.compression import PIECE, piece_size, pieces
from grapevine.wire.devices import beside
from grapevine.wire.quantizer import BLOCK, MAX_SCALE, MIN_SCALE, Code, Piece, Quantizer, packings
from grapevine.wire.slice_header import Span
from grapevine_topology import RoundPlan

#: The bits of a quantized element: 2 or 4. At equal bytes, 2 bits learn faster (bench/quantized_edges.py).
BITS: Final = 2
#: The CPU time to encode and mix an element, relative to a slice in fp32 (the same benchmark, with --cpu).
WORK: Final = 3.5
#: A peer keeps at most this many references.
MAX_EDGES: Final = 16

_LARGEST: Final = torch.finfo(torch.float16).max
#: A block counts with at most this distance, whose square float32 can still sum.
_FARTHEST: Final = 2.0**40
_HEADER: Final = struct.Struct("<IIf?3x")


class _Header(NamedTuple):
    """The checksums of the span's reference and of the origin, the span's norm, and whether no exchange has used the reference yet."""

    reference: int
    origin: int
    norm: float
    is_new: bool


class _Comparison(NamedTuple):
    """For each block [n]: the distance between the models, the shrinkage, and the largest part of the move that may be repeated.

    The distance is NaN if a scale is invalid.
    """

    distance: Tensor
    shrinkage: Tensor
    repeated: Tensor


@dataclass(slots=True)
class _Edge:
    reference: Tensor
    is_new: bool = True


class ReferenceMixing(Mixing):
    """Mixing with quantized differences to one reference for each edge. An edge may have only one open exchange.

    Attributes:
        momentum: For each neighbour, the part of the reference's move that the next `mix_` adds to the parameters.
    """

    has_few_bits = True

    def __init__(self, state: PeerState, outliers: Outliers, drift: DriftCorrection | None = None) -> None:
        super().__init__(state, outliers, drift)
        self.momentum: Mapping[int, float] = NOTHING
        self._quantizer = Quantizer(BITS)
        self._quantized, self._exact = packings(self._bounds, state.num_parameters or state.size_on_wire)
        self._edges: dict[int, _Edge] = {}  # the least recently used one comes first
        self._sent: dict[int, Tensor] = {}
        self._origin = torch.zeros(self._quantized.size if self._x.numel() else 0, dtype=torch.float16, device="cpu")
        self._parameter_places = self._quantized.places(Span(0, self._num_params, len(self._x))).stop
        self.set_origin()

    def set_origin(self) -> None:
        """Let all references begin as the current model."""
        for start, stop in pieces(len(self._origin), piece_size(self._x)):
            for elements, places in self._quantized.runs(range(start, stop)):
                self._origin[start:stop][places].copy_(self._x[elements].cpu().clamp(-_LARGEST, _LARGEST))
        self._origin_checksum = zlib.crc32(self._origin.numpy().data)
        self._edges.clear()

    def can_add(self, peer: int) -> bool:
        """Return whether an edge has a reference, or there is room for one. Otherwise `encode` would free that of another edge."""
        return peer in self._edges or len(self._edges) < MAX_EDGES

    def discard(self, peer: int) -> None:
        """Free the reference of an edge that continues in another format."""
        self._edges.pop(peer, None)

    def retain_neighbors(self, peers: Collection[int]) -> None:
        self._edges = {j: edge for j, edge in self._edges.items() if j in peers}

    def reserve(self) -> bool:
        """Allocate the scratch memory. Return False if the device has no room for it."""
        try:
            self.scratch()
        except torch.OutOfMemoryError:
            return False
        return True

    def _piece_size(self) -> int:
        return min(piece_size(self._x), -(-(len(self._x) + BLOCK * len(self._bounds)) // BLOCK) * BLOCK)

    def num_bytes(self, span: Span) -> int:
        return self._code_start(span) + self._quantized.num_blocks(span) * self._quantizer.block_bytes

    def _code_start(self, span: Span) -> int:
        return _HEADER.size + 4 * len(self._exact.places(span))

    def _parts(self, payload: Tensor, span: Span) -> tuple[Tensor, Code]:
        """Return the small buffers and the code of a payload, as views."""
        at = self._code_start(span)
        return payload[_HEADER.size : at].view(torch.float32), self._quantizer.code_in(payload[at:])

    def encode(self, spans: Mapping[int, Span]) -> dict[int, Tensor]:
        self._sent = {j: self._encode(self._edge(j), span) for j, span in spans.items()}
        return dict(self._sent)

    def _edge(self, j: int) -> _Edge:
        if not self.can_add(j):
            self.discard(next(iter(self._edges)))
        edge = self._edges[j] = self._edges.pop(j) if j in self._edges else _Edge(self._origin.clone())
        return edge

    def _encode(self, edge: _Edge, span: Span) -> Tensor:
        x, scratch, payload = (
            self._x,
            self.scratch(),
            torch.empty(self.num_bytes(span), dtype=torch.uint8, device="cpu"),
        )
        (buffers, code), checksum, squares = self._parts(payload, span), 0, x.new_zeros(())
        if len(buffers):
            exact = torch.cat([x[elements] for elements, _ in self._exact.runs(self._exact.places(span))])
            buffers.copy_(exact)
            squares += exact.dot(exact)
        for piece in self._quantized.pieces(span, scratch.shape[1]):
            reference, blocks = (
                edge.reference[piece.places.start : piece.places.stop],
                scratch[0, : len(piece.blocks) * BLOCK],
            )
            checksum = zlib.crc32(reference.numpy().data, checksum)
            if len(reference) < len(blocks):
                blocks.zero_()
            values = blocks[piece.used].copy_(self._staged(reference))
            for elements, places in self._quantized.runs(piece.places):
                own, difference = x[elements], values[places]
                torch.sub(own, difference, out=difference)
                squares += own.dot(own)
            encoded = self._quantizer.encode_(blocks.view(-1, BLOCK))
            for target, source in zip(code.part(piece.blocks), encoded, strict=True):
                target.copy_(source)
        _HEADER.pack_into(payload.numpy().data, 0, checksum, self._origin_checksum, math.sqrt(squares), edge.is_new)
        return payload

    def _staged(self, reference: Tensor) -> Tensor:
        """Return a part of a reference on the model's device. A direct copy to float32 would convert it on the host."""
        return reference if self._x.is_cpu else self.scratch()[2].view(torch.float16)[: len(reference)].copy_(reference)

    def mix_(
        self,
        plan: RoundPlan,
        inbox: Inbox,
        done: Accumulated,
        late: Mapping[int, Tensor] = NOTHING,
        spans: Mapping[int, Span] = NOTHING,
    ) -> Update:
        lost, sent = dict(inbox.lost), {**self._sent, **late}
        weights = dict(zip(plan.neighbors, plan.weights, strict=True))
        for j, theirs in sorted(inbox.vectors.items()):
            why = self._mix_with(j, sent[j], theirs, weights.get(j, 0.0), spans.get(j, self._whole))
            if why is not None:
                lost[j] = why
        return Update(done, lost, len(inbox.vectors.keys() - lost.keys()), self._outliers.distance())

    def _mix_with(self, j: int, sent: Tensor, received: Tensor, weight: float, span: Span) -> str | None:
        """Move the model towards that of neighbour j, and update the reference. Return None, or why the model did not move."""
        own, remote = (_Header(*_HEADER.unpack_from(each.numpy().data)) for each in (sent, received))
        if (edge := self._edges.get(j)) is not None:  # it may have been freed since `encode`
            self._reconcile(edge, own, remote, span)
        if own.reference != remote.reference:
            return "restarted"
        if not (own.norm >= 0 and remote.norm >= 0):
            return CORRUPT
        (my_buffers, mine), (their_buffers, theirs) = self._parts(sent, span), self._parts(received, span)
        parts = [*self._quantized.pieces(span, self.scratch().shape[1])]
        compared = [self._compare(*self._on_device(piece, mine, theirs)) for piece in parts]
        squares = (their_buffers.double() - my_buffers).square_().tolist() if len(my_buffers) else []
        distance = math.sqrt(math.fsum([*squares, _norm([each.distance for each in compared]) ** 2]))
        if why := self._outliers.refusal_of_slice(j, distance, min(own.norm, remote.norm), span):
            return why
        for elements, places in self._exact.runs(self._exact.places(span)):
            self._add_difference_(j, elements.start, my_buffers[places], their_buffers[places], weight)
        for piece, blocks in zip(parts, compared, strict=True):
            self._apply_(j, piece, self._on_device(piece, mine, theirs), blocks, weight)
        return None

    def _reconcile(self, edge: _Edge, own: _Header, remote: _Header, span: Span) -> None:
        """Reset the part of a reference that can differ from the neighbour's."""
        edge.is_new = False
        if own.is_new != remote.is_new or (own.is_new and own.origin != remote.origin):
            span = self._whole
        elif own.reference == remote.reference:
            return
        places = self._quantized.places(span)
        part = slice(places.start, places.stop)
        edge.reference[part] = self._origin[part] if own.origin == remote.origin else 0.0

    def _on_device(self, piece: Piece, *codes: Code) -> list[Code]:
        return [Code(*(beside(each, self._x) for each in code.part(piece.blocks))) for code in codes]

    def _compare(self, mine: Code, theirs: Code) -> _Comparison:
        """Compare the blocks of the two ends. Swapping the ends does not change a bit of the result."""
        scales = torch.stack([mine.scales, theirs.scales]).float()
        unit = scales.abs().amax(0).clamp_(min=MIN_SCALE)
        sums = self._quantizer.compare(mine, theirs)
        scaled = scales.div_(unit) * sums[:2]  # relative to the larger scale, no square overflows
        (own, remote), (own_sum, remote_sum, differences) = scales, sums
        product = own * remote
        squares = (own - remote).mul_(torch.sub(*scaled)).add_(product * differences).clamp_(min=0)
        noise = (own_sum + remote_sum).clamp_(max=BLOCK).mul_(product.abs())  # the zeros of a sparse block have none
        shrinkage = (squares / noise).nan_to_num_(1.0).clamp_(max=1)
        # Scales of opposite signs also clip different elements.
        shrinkage = shrinkage.where(product >= 0, shrinkage.square())
        moved = torch.add(*scaled.mul_(scales)).sub_(squares, alpha=0.5).clamp_(min=0).div_(2)  # |(q_i + q_j) / 2|^2
        repeated = (squares.mul_(shrinkage) / moved).nan_to_num_(0.0).clamp_(max=1).sqrt_()
        distance = squares.sqrt_().mul_(unit).clamp_(max=_FARTHEST).masked_fill_(unit > MAX_SCALE, math.nan)
        return _Comparison(distance, shrinkage, repeated)

    def _apply_(self, j: int, piece: Piece, codes: list[Code], blocks: _Comparison, weight: float) -> None:
        """Update a piece of the model and of the reference."""
        scratch = self.scratch()[:, : len(piece.blocks) * BLOCK]
        (mine, theirs, change), used = torch.unflatten(scratch, 1, (-1, BLOCK)), scratch[:, piece.used]
        self._quantizer.decode(codes[0], mine)
        self._quantizer.decode(codes[1], theirs)
        torch.sub(theirs, mine, out=change).mul_((blocks.shrinkage * weight).unsqueeze(1))
        runs, changes = [*self._quantized.runs(piece.places)], used[2]
        if self._drift is not None:
            for elements, places in runs:
                self._drift.add(j, elements.start, changes[places])
        mine += theirs  # twice the move
        if (momentum := self.momentum.get(j)) and j not in self._outliers.exempt:  # catching up is no progress
            first_place = piece.places.start - piece.used.start
            first_buffer = max(-((first_place - self._parameter_places) // BLOCK), 0)
            blocks.repeated[first_buffer:].zero_()  # a variance must not overshoot
            change.addcmul_(mine, blocks.repeated.unsqueeze(1), value=momentum / 2)
        for elements, places in runs:
            self._x[elements].add_(changes[places])
        if (edge := self._edges.get(j)) is not None:
            reference = edge.reference[piece.places.start : piece.places.stop]
            staged = self._staged(reference)
            # Halving is exact, so a fused multiply-add gives the same bits.
            staged.copy_(used[1].copy_(staged).add_(used[0], alpha=0.5).clamp_(-_LARGEST, _LARGEST))
            if staged is not reference:
                reference.copy_(staged)


def _norm(parts: list[Tensor]) -> float:
    """Return the norm of the concatenated parts. Its bits depend neither on the device nor on the sizes of the parts."""
    total = SumOfSquares()
    for piece in torch.split(torch.cat(parts), PIECE) if parts else ():
        total.add(piece)
    return total.root()
