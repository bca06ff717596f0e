"""Non-blocking ring all-reduce (protocols/gossip/algorithms/ring_all_reduce.py) for scripts, which run the optimizer step themselves.

A straggler's daemon participates without waiting for its script. So a round begins with a small all-reduce of headers, which tells all
peers the step and the parameters to reduce. Each peer then contributes the gradients that its script has finished, and appends the mean to
its log (gradient_log.py).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Shapes
from grapevine.allreduce.low_rank import LowRankCodec
from grapevine.allreduce.pending import AccumulatedGradients, SlotGradients
from grapevine.allreduce.rounding import FINE_BLOCK, FactorInt8Codec
from grapevine.channel.gossip import NUM_MARKS, GradientReady, SumKey
from grapevine.daemon.gossip.gradient_log import Entry, SumLog
from grapevine.protocols.gossip.algorithm import (
    MAX_FLOAT32_INTEGER,
    PeerState,
    RoundBroken,
    RoundGenerator,
    Update,
    is_finite,
    zeros,
)
from grapevine.protocols.gossip.algorithms.ring_all_reduce import RingAllReduce
from grapevine.protocols.gossip.effects import Accumulate, Accumulated, Effects, GetView, View
from grapevine.protocols.gossip.ring import Ring
from grapevine.wire.compression import FP32, WireFormat
from grapevine.wire.wire_dtype import WireDtype
from grapevine_topology import RoundPlan

#: The relative tolerance for comparing the weights of two peers. Heterogeneous devices round differently, but the error does not grow while
#: all apply the same gradient.
DRIFT: Final = 1e-4
#: Limits a reduced gradient to this multiple of the mean gradient, for rounds in which many small sites contribute a batch.
MAX_SCALE: Final = 4.0
#: The settings of an optimizer have at most this many bytes.
MAX_SETTINGS: Final = 1 << 20
#: The buffers and codecs for this many optimizers are kept.
NUM_KEPT: Final = 4


class _Factors(WireFormat):
    """Quantizes PowerSGD factors to int8 with `FactorInt8Codec`, padding the last block with zeros."""

    def piece_bytes(self, p: int) -> int:
        return FactorInt8Codec(p + -p % FINE_BLOCK, 0).num_bytes

    def _encode(self, values: Tensor, code: Tensor) -> None:
        values = torch.cat([values, zeros(-len(values) % FINE_BLOCK)])
        code.copy_(FactorInt8Codec(len(values), 0).encode(values))

    def _decode(self, code: Tensor, out: Tensor) -> None:
        values = zeros(len(out) + -len(out) % FINE_BLOCK)
        out.copy_(FactorInt8Codec(len(values), 0).decode(code, values)[: len(out)])

    def _is_valid(self, code: Tensor, p: int) -> bool:
        self._decode(code, values := zeros(p))
        return is_finite(values)


_FACTORS: Final = _Factors(WireDtype("int8"))


class _Header(NamedTuple):
    """The metadata that each member contributes at the start of a round.

    Attributes:
        high: The step for which the script waits, divided by MAX_FLOAT32_INTEGER, so that float32 holds it exactly.
        low: The remainder of that division. Both are 0 if the script is not waiting.
        length: The size of its optimizer settings.
        stride: Its site contributes a batch to one in this many steps.
        marks: Sampled weights and tensor norms, which reveal diverged replicas.
        freezes: Whether its script asks to freeze BatchNorm, or the ring has decided that before.
    """

    is_stale: float
    high: float = 0
    low: float = 0
    number: float = 0
    overflows: float = 0
    rate: float = 0
    length: float = 0
    stride: float = 1
    freezes: float = 0
    marks: Sequence[float] = (0.0,) * NUM_MARKS

    @property
    def key(self) -> SumKey:
        return int(self.high) * MAX_FLOAT32_INTEGER + int(self.low), int(self.number)

    def differs_from(self, other: _Header) -> bool:
        """Return whether two replicas diverged. The sampled weights are compared as one vector, because a single one can be almost 0."""
        parts = slice(NUM_MARKS // 2), *(slice(at, at + 1) for at in range(NUM_MARKS // 2, NUM_MARKS))
        return any(math.dist(self.marks[at], other.marks[at]) > DRIFT * math.hypot(*other.marks[at]) for at in parts)


class GradientRing(RingAllReduce):
    """All-reduces the gradients of scripts over a ring.

    Args:
        shapes: The shapes of the slots.
        ratio: The compression ratio of `--compress`, or 0.

    Attributes:
        request: While the script waits for a reduced gradient: its message, and the slots to reduce.
        source: After a round, the peer whose state this one must copy.
        has_drifted: Whether a copy was ever needed because the weights diverged.
    """

    screens_updates = False

    def __init__(
        self, state: PeerState, shapes: Shapes, ratio: float, pending: AccumulatedGradients, log: SumLog
    ) -> None:
        super().__init__(replace(state, params=zeros(0)))  # its all-reduces have other sizes than the model
        self.state = state
        self.request: tuple[GradientReady, list[int]] | None = None
        self.source: int | None = None
        self.has_drifted = False
        self._stride = 1.0  # from the script's last `GradientReady`
        self._shapes, self._ratio, self._pending, self._log = shapes, ratio, pending, log
        self._view, self._num_sums = View(-1, ()), 0
        self._staged = zeros(0)  # the weighted gradients, with room for the values that are all-reduced with them
        self._ring, self._codec = lru_cache(4 * NUM_KEPT)(self._make_ring), lru_cache(NUM_KEPT)(self._make_codec)

    @property
    def is_stale(self) -> bool:
        return self._log.is_stale

    @property
    def is_awaited(self) -> bool:
        """Whether the script is waiting for another all-reduce.

        A script that missed reduced gradients first fast-forwards to the newest one, unless its data are private.
        """
        needs_copy = self._log.is_stale and self.state.different_data
        return (request := self.request) is not None and (needs_copy or request[0].key > self._log.newest)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        done: Accumulated = yield Accumulate()
        self.source, view = None, (yield GetView())
        while isinstance(view, View):
            if view != self._view:  # PowerSGD residuals cancel across sites, so reset all if one is lost
                self._codec.cache_clear()
            self._view, self._num_sums = view, 0
            try:
                yield from self._attempt(done.num_samples)
                break
            except RoundBroken as broken:
                view = yield GetView(broken)
        num_members = max(len(self._view.members), 1)
        return Update(done, num_received=num_members - 1, divisor=num_members)

    def _attempt(self, num_samples: int) -> Effects[None]:
        request = self.request if self.is_awaited and not self._log.is_stale else None
        headers, slots, num_samples = yield from self._gather(request, num_samples)
        key = min((each.key for each in headers.values() if each.key[0]), default=None)
        waiting = {j: each for j, each in headers.items() if each.key == key}
        if key is not None:
            chosen = max(waiting, key=lambda j: (-waiting[j].stride, waiting[j].rate))
            if not 0 <= (length := int(waiting[chosen].length)) <= MAX_SETTINGS or not slots:
                raise RoundBroken(chosen, "corrupt")
            text = request[0].settings.encode() if request and chosen == self.state.peer else bytes(length)
            own = self._pending.take(slots, self._log.memory(sum(self._pending.sizes[slot] for slot in slots)))
            try:
                mean, settings = yield from self._average(own, text)
            except RoundBroken:
                self._pending.put_back(own)
                raise
            if not self._log.frozen_at and any(each.freezes for each in headers.values()):
                self._log.frozen_at = key[0]
            self._log.append(Entry(key, mean, settings, not any(each.overflows for each in waiting.values())))
            self.finished_in = self._view.id
            self.state.samples_clock += max(num_samples, 1)
        self._compare(headers, waiting)

    def _gather(
        self, request: tuple[GradientReady, list[int]] | None, num_samples: int
    ) -> Effects[tuple[dict[int, _Header], list[int], int]]:
        """All-gather the headers. Return them by peer, with the slots that any script requested and the total number of samples."""
        members, header, wanted = self._view.members, _Header(self._log.is_stale), zeros(len(self._shapes))
        if request is not None:
            offer, slots = request
            digits, wanted[slots] = divmod(offer.key[0], MAX_FLOAT32_INTEGER), 1.0
            header = _Header(0, *digits, offer.key[1], offer.overflows, offer.rate, len(offer.settings))
            freezes = offer.should_freeze or self._log.frozen_at > 0
            header = header._replace(stride=offer.stride, freezes=freezes, marks=offer.marks)
            self._stride = offer.stride
        own = torch.tensor([*header[:-1], *header.marks]).nan_to_num_().clamp_(-1e30, 1e30)
        rows = zeros(len(members) * len(own)).view(len(members), -1)
        rows[members.index(self.state.peer)] = own
        yield from self._sum([rows, wanted, count := torch.tensor([float(num_samples)])])
        headers = [_Header._make([*row[:-NUM_MARKS], row[-NUM_MARKS:]]) for row in rows.tolist()]
        return dict(zip(members, headers, strict=True)), wanted.nonzero()[:, 0].tolist(), int(count)

    def _compare(self, headers: dict[int, _Header], waiting: dict[int, _Header]) -> None:
        """Choose a peer to copy from (`source`) if the script missed reduced gradients, or diverged from the largest waiting site."""
        peer, first = self.state.peer, min(waiting, key=lambda j: waiting[j].stride, default=None)
        if headers[peer].is_stale and self.request is not None:
            self.source = next((j for j in (*waiting, *headers) if not headers[j].is_stale), None)
            if self.source is None:  # no peer has newer weights
                self._log.skip_to(self._log.newest)
        elif first is not None and peer in waiting and waiting[peer].differs_from(waiting[first]):
            self.source, self.has_drifted = first, True

    def _average(self, own: SlotGradients, text: bytes) -> Effects[tuple[SlotGradients, str]]:
        """All-reduce the gradients. Return their weighted mean, and the optimizer settings that one member passed as `text`.

        A site with the stride k has a batch in every k-th round, but adds 1/k of its samples to the divisor in each round. So a sample
        has the same weight whichever other sites contribute to its round.

        The mean replaces `own.values`. They are unchanged if the all-reduce fails.
        """
        weights = own.weights if self.state.weighting == "samples" else own.weights.sign()
        parts = self._pending.parts(own.slots, own.values)
        sizes, buffers = [*map(len, parts[:-1])], parts[-1] * weights[-1]
        stride = self._stride if self.state.weighting == "samples" else 1.0
        strides = zeros(len(self._view.members))
        strides[self._view.members.index(self.state.peer)] = stride * bool(weights.any())
        samples = (weights * own.present)[:-1].max()[None]  # 0 in a round without a batch
        exact = [
            weights / stride,
            strides,
            samples,
            own.present.clone(),
            torch.tensor([*text], dtype=torch.float32),
            buffers,
        ]
        if len(self._staged) < (size := self._padded(sum(sizes) + sum(map(len, exact)))):
            self._staged = zeros(size)
        gradients = self._staged[: sum(sizes)]
        for part, weight, out in zip(parts, weights.tolist(), gradients.split_with_sizes(sizes), strict=False):
            torch.mul(part, weight, out=out)
        if self._ratio and len(self._view.members) > 1:
            yield from self._sum_factors(own.slots[:-1], gradients.split_with_sizes(sizes), exact)
        elif self.state.wire.name.kind == "fp32":
            gradients = yield from self._sum(exact, num_staged=len(gradients))
        else:
            gradients = yield from self._sum([], self.state.wire, num_staged=len(gradients))
            yield from self._sum(exact)
        weights, strides, samples, present, letters, _ = exact
        # Without the largest site, the next one takes its place. Otherwise its gradient would be multiplied by its stride.
        weights *= min((each for each in strides.tolist() if each >= 1), default=1.0)
        if strides.max() > 1:
            weights = weights.maximum(weights.sign() * samples / MAX_SCALE)
        for total, weight, out in zip(
            (*gradients.split_with_sizes(sizes), buffers), weights.tolist(), parts, strict=True
        ):
            torch.mul(total, 1 / weight if weight > 0 else 0.0, out=out)
        return own._replace(weights=weights, present=present), bytes(letters.byte().tolist()).decode(errors="replace")

    def _sum_factors(self, slots: list[int], parts: Sequence[Tensor], exact: list[Tensor]) -> Effects[None]:
        codec = self._codec(tuple(slots))
        tensors = [part.view(self._shapes[slot]) for slot, part in zip(slots, parts, strict=True)]
        first, second = map(zeros, codec.sizes)
        codec.load(tensors)  # even on a straggler, whose residual cancels those of the others
        codec.write_first(first)
        yield from self._sum([first], _FACTORS)
        codec.read_first(first)
        codec.write_second(second)
        yield from self._sum([second[: (cut := len(second) - codec.num_exact)]], _FACTORS)
        yield from self._sum([second[cut:], *exact])
        codec.read_second(second, tensors, is_finite=True)

    def _sum(self, tensors: list[Tensor], wire: WireFormat = FP32, num_staged: int = 0) -> Effects[Tensor]:
        """All-reduce small tensors in place over the ring, together with the first `num_staged` elements of `_staged`.

        Returns:
            The sum of these elements, in memory of the ring.
        """
        if not (size := num_staged + sum(sizes := [each.numel() for each in tensors])):
            return zeros(0)
        vector = self._staged[: self._padded(size)] if num_staged else zeros(self._padded(size))
        torch.cat([*(each.view(-1) for each in tensors), zeros(len(vector) - size)], out=vector[num_staged:])
        self._num_sums += 1
        total, _ = yield from self._ring(len(vector), wire).attempt(self._view, vector, 0, self._num_sums - 1)
        for each, part in zip(tensors, total[num_staged:size].split_with_sizes(sizes), strict=True):
            each.view(-1).copy_(part)
        return total[:num_staged]

    def _padded(self, size: int) -> int:
        """Round a size up so that each shard starts at a block boundary, allowing for the count that the ring appends.

        The padding also lets settings of a slightly different length reuse the buffers.
        """
        return size + -(size + 1) % (FINE_BLOCK * len(self._view.members))

    def _make_ring(self, size: int, wire: WireFormat) -> Ring:
        state = replace(self.state, params=zeros(1).expand(size), wire=wire, num_peers=len(self._view.members))
        return Ring(state, self.whole_bytes)

    def _make_codec(self, slots: tuple[int, ...]) -> LowRankCodec:
        return LowRankCodec([self._shapes[slot] for slot in slots], self._ratio)
