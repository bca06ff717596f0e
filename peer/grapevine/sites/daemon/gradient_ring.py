"""Non-blocking ring all-reduce (gossip/algorithms/ring_all_reduce.py) for scripts, which run the optimizer step themselves.

A straggler's daemon participates without waiting for its script. So a round begins with a small all-reduce of headers, which tells all
peers the step and the parameters to reduce. Each peer then contributes the gradients that its script has finished, and appends the mean to
its log (gradient_log.py).

The headers also have the sizes of the gradients, so a peer scales its own outlier down before the sum (`GradientScreen`). Its optimizer
sees only the mean, so it keeps the same state as the others.
"""

import math
import zlib
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Shapes
from grapevine.allreduce.low_rank import LowRankCodec
from grapevine.allreduce.pending import AccumulatedGradients, SlotGradients
from grapevine.allreduce.rounding import FINE_BLOCK, FactorInt8Codec
from grapevine.gossip.algorithms.ring_all_reduce import RingAllReduce
from grapevine.gossip.allreduce.ring import Ring
from grapevine.gossip.core.algorithm import (
    MAX_FLOAT32_INTEGER,
    PeerState,
    RoundBroken,
    RoundGenerator,
    Update,
    is_finite,
    zeros,
)
from grapevine.gossip.core.effects import Accumulate, Accumulated, Effects, GetView, View
from grapevine.gossip.robustness.deferral import Deferral, Treatment, norm
from grapevine.gossip.robustness.gradient_screen import NOT_FINITE, Sizes, measure
from grapevine.sites.channel.gossip import NUM_MARKS, BaseSettings, Evidence, GradientReady, SumKey
from grapevine.sites.daemon.gradient_log import Entry, SumLog
from grapevine.sites.protocol.pacing import Pace
from grapevine.sites.protocol.settings_vote import Dissent, Vote, outvoted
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
        checksum: Identifies its optimizer settings.
        is_outvoted: Whether it lost the last vote on the settings.
        speed: Its `Pace.speed`.
        num_ahead: Its `Pace.num_ahead`.
        base: The configuration of the optimizer that its script used last, so that a straggler votes too.
        sizes: Those of the gradient with which its script waits.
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
    checksum: float = 0
    is_outvoted: float = 0
    is_quarantined: float = 0
    speed: float = 0
    num_ahead: float = 0
    base: BaseSettings = BaseSettings()
    sizes: Sizes = Sizes()
    marks: Sequence[float] = (0.0,) * NUM_MARKS

    def row(self) -> Tensor:
        values = torch.tensor([*self[:-3], *self.base, *self.sizes, *self.marks], device="cpu")
        return values.nan_to_num_().clamp_(-NOT_FINITE, NOT_FINITE)

    @classmethod
    def from_row(cls, row: list[float]) -> _Header:
        base, sizes = len(cls._fields) - 3, -NUM_MARKS - len(Sizes._fields)
        nested = BaseSettings._make(row[base:sizes]), Sizes._make(row[sizes:-NUM_MARKS]), row[-NUM_MARKS:]
        return cls._make([*row[:base], *nested])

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
        pace: What this peer reports for the sizing of shards.
        paces: The key of the last reduced gradient, and the paces of the members whose scripts waited for it.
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
        self.pace = Pace()
        self.paces: tuple[SumKey, dict[int, Pace]] = (0, 0), {}
        self._stride, self._base = 1.0, BaseSettings()  # from the script's last `GradientReady`
        self._votes: dict[int, Dissent] = {}  # by the index of the all-reduce within its step
        self._evidence: dict[int, Evidence] = {}  # of the last gradient, by the same index
        self._number = 0  # the index of the script's last all-reduce
        self._agreed: dict[int, str] = {}  # the last settings of the cluster, by the same index
        self._shapes, self._ratio, self._pending, self._log = shapes, ratio, pending, log
        self._deferral = Deferral()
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

    def see(self, offer: GradientReady) -> None:
        """Note the configuration of the script. A straggler votes with it, although it may never wait for a round."""
        self._stride, self._base, self._number = offer.stride, offer.base, offer.key[1]
        self._evidence[offer.key[1]] = offer.evidence

    def round(self, plan: RoundPlan) -> RoundGenerator:
        done: Accumulated = yield Accumulate()
        self.source, view = None, (yield GetView())
        while isinstance(view, View):
            if view != self._view:  # PowerSGD residuals cancel across sites, so reset all if one is lost
                self._codec.cache_clear()
            self._view, self._num_sums = view, 0
            try:
                yield from self._attempt(plan.round, done.num_samples)
                break
            except RoundBroken as broken:
                view = yield GetView(broken)
        num_members = max(len(self._view.members), 1)
        return Update(done, num_received=num_members - 1, divisor=num_members)

    def _attempt(self, round: int, num_samples: int) -> Effects[None]:
        offer, wanted = self.request if self.request and self.is_awaited and not self._log.is_stale else (None, [])
        own, text = self._take(wanted), self._proposal(offer)
        try:
            headers, slots, num_samples = yield from self._gather(self._header(offer, own, text), wanted, num_samples)
            key = min((each.key for each in headers.values() if each.key[0]), default=None)
            if key is None:
                self._compare(headers, {}, ())
                return
            waiting = {j: each for j, each in headers.items() if each.key == key}
            chosen, suspects = self._vote(round, headers, waiting)
            if not 0 <= (length := int(waiting[chosen].length)) <= MAX_SETTINGS or not slots:
                raise RoundBroken(chosen, "corrupt")
            if slots != wanted:
                self._pending.put_back(own)
                own = self._take(slots)
            self._log.closed = key
            limited, late = self._screen(round, own, waiting)
            mean, settings = yield from self._average(own, text if chosen == self.state.peer else bytes(length), late)
        except RoundBroken:
            self._pending.put_back(own)
            raise
        self._log.screens[slots[0]].late = dict(zip(headers, map(Sizes._make, late.tolist()), strict=True))
        if not self._log.frozen_at and any(each.freezes for each in headers.values()):
            self._log.frozen_at = key[0]
        self.paces = key, {j: Pace(each.speed, int(each.num_ahead)) for j, each in waiting.items()}
        self._log.append(Entry(key, mean, settings, not any(each.overflows for each in waiting.values())))
        self._agreed[key[1]], self.finished_in = settings, self._view.id
        self.state.samples_clock += max(num_samples, 1)
        self._compare(headers, waiting, suspects | limited)

    def _take(self, slots: list[int]) -> SlotGradients:
        size = sum(self._pending.sizes[slot] for slot in slots)
        return self._pending.take(slots, self._log.memory(size) if size else None)

    def _measure(self, own: SlotGradients) -> Sizes:
        cut = len(own.values) - self._pending.sizes[own.slots[-1]]
        return measure(own.values[:cut], float(own.weights.max()), own.values[cut:])

    def _is_outvoted(self, number: int) -> bool:
        return number in self._votes and self._votes[number].is_outvoted

    def _proposal(self, offer: GradientReady | None) -> bytes:
        """Return the settings that this peer sends if it is chosen. A suspect, chosen if no other script waits, repeats the last ones."""
        if offer is None:
            return b""
        is_suspect = self._is_outvoted(offer.key[1]) or self._log.screens.is_quarantined(self.state.peer)
        return (self._agreed.get(offer.key[1], offer.settings) if is_suspect else offer.settings).encode()

    def _header(self, offer: GradientReady | None, own: SlotGradients, text: bytes) -> _Header:
        header, is_quarantined = _Header(self._log.is_stale), self._log.screens.is_quarantined(self.state.peer)
        if offer is not None:
            self.see(offer)
            header = _Header(0, *divmod(offer.key[0], MAX_FLOAT32_INTEGER), offer.key[1])._replace(
                overflows=offer.overflows and not is_quarantined,
                rate=offer.rate,
                length=len(text),
                freezes=(offer.should_freeze and not is_quarantined) or self._log.frozen_at > 0,
                checksum=zlib.crc32(text) % MAX_FLOAT32_INTEGER,
                sizes=self._measure(own) if offer.is_finite or offer.overflows else Sizes(NOT_FINITE),
                marks=offer.marks,
            )
        header = header._replace(is_outvoted=self._is_outvoted(self._number), is_quarantined=is_quarantined)
        return header._replace(stride=self._stride, base=self._base, **self.pace._asdict())

    def _gather(
        self, header: _Header, slots: list[int], num_samples: int
    ) -> Effects[tuple[dict[int, _Header], list[int], int]]:
        """All-gather the headers. Return them by peer, with the slots that any script requested and the total number of samples."""
        rows, wanted = self._rows(header.row()), zeros(len(self._shapes))
        wanted[slots] = 1.0
        yield from self._sum([rows, wanted, count := torch.tensor([float(num_samples)], device="cpu")])
        headers = dict(zip(self._view.members, map(_Header.from_row, rows.tolist()), strict=True))
        return headers, wanted.nonzero()[:, 0].tolist(), int(count)

    def _rows(self, own: Tensor) -> Tensor:
        """Return a matrix with a row for each member, whose all-reduce is an all-gather of `own`."""
        members = self._view.members
        rows = zeros(len(members) * len(own)).view(len(members), -1)
        rows[members.index(self.state.peer)] = own
        return rows

    def _vote(self, round: int, headers: dict[int, _Header], waiting: dict[int, _Header]) -> tuple[int, set[int]]:
        """Return the member whose settings all use, and the suspects: the outvoted and the quarantined ones.

        The result depends only on the headers, so all members agree.
        """
        first = next(iter(waiting.values()))
        bases = {j: each.base for j, each in headers.items() if each.base.number == first.base.number}
        votes = {j: Vote((each.rate,), each.checksum) for j, each in bases.items()}
        losers = outvoted(votes, [j for j in votes if headers[j].is_outvoted])
        own = self._votes.setdefault(first.key[1], Dissent(self.state.peer))
        own.update(round, votes, losers, max(each.stride for each in headers.values()))
        self.dissent = next((each.anomaly for each in self._votes.values() if each.anomaly), None)
        suspects = losers | {j for j, each in headers.items() if each.is_quarantined}
        counts = Counter(each.checksum for each in waiting.values())
        ranks = {j: (j not in suspects, -each.stride, each.rate, counts[each.checksum]) for j, each in waiting.items()}
        return max(ranks, key=ranks.__getitem__), suspects

    def _screen(self, round: int, own: SlotGradients, waiting: dict[int, _Header]) -> tuple[set[int], Tensor]:
        """Judge the gradients. Scale `own` down if it is an outlier, or add the remainder of earlier outliers to it.

        Returns:
            The limited members, and the `_rows` with which a straggler reports the sizes that its header could not have.
        """
        if not self.state.quarantines:
            return set(), self._rows(torch.tensor(Sizes(), device="cpu"))
        peer, screens = self.state.peer, self._log.screens
        screen = screens[own.slots[0]]
        limited = screen.observe(round, {j: waiting[j].sizes if j in waiting else Sizes() for j in self._view.members})
        late = Sizes() if peer in waiting else self._measure(own)
        self.anomaly = screens.verdict(peer)
        sizes, is_quarantined = waiting[peer].sizes if peer in waiting else late, screens.is_quarantined(peer)
        # The sizes of a straggler reach `observe` in the next round, so its result is about the previous gradient.
        is_outlier = peer in limited if peer in waiting else screen.is_outlier(late)
        is_limited, weight = is_outlier or is_quarantined, sizes.weight if self.state.weighting == "samples" else 1.0
        factor = 1.0
        if 0 < sizes.norm < NOT_FINITE:
            evidence = self._evidence.get(next(iter(waiting.values())).key[1], Evidence())
            screen.shortening.add(evidence.losses)
            gradients = [own.values[: len(own.values) - self._pending.sizes[own.slots[-1]]]]
            factor = 1.0 if is_limited else screen.justified(peer, sizes, gradients, evidence.descent)
            treatment: Treatment = "scale" if is_limited else "shorten" if factor < 1 else "keep"
            self._deferral.count(treatment, sizes.norm, screen.excess(sizes), weight)
        if sizes.norm >= NOT_FINITE:
            self._deferral.count("drop", math.inf, 0.0)
            for each in (own.values, own.weights, own.present):
                each.zero_()
        elif factor < 1:
            self._deferral.shorten_(gradients, factor, sizes.norm, weight)
        elif sizes.norm and (is_limited or not self._deferral.is_idle):
            *gradients, buffers = self._pending.parts(own.slots, own.values)
            parts, judge = dict(zip(own.slots, gradients, strict=False)), screen.detectors[0]
            if is_limited:
                factor = judge.factor(norm(gradients), peer)
                self._deferral.scale_down_(parts, factor, judge.warning_level, weight, drops_remainder=is_quarantined)
                for each in (buffers, own.weights[-1], own.present[-1]):
                    each.zero_()
            else:
                own.present[[*map(own.slots.index, self._deferral.release_(parts, judge.warning_level, weight))]] = 1.0
        self.screened = self._deferral.screened
        return limited, self._rows(torch.tensor(late, device="cpu"))

    def _compare(self, headers: dict[int, _Header], waiting: dict[int, _Header], suspects: Collection[int]) -> None:
        """Choose a peer to copy from (`source`) if the script missed reduced gradients, or diverged from the largest healthy sites."""
        peer = self.state.peer
        if headers[peer].is_stale and self.request is not None:
            sources = [j for j in (*waiting, *headers) if not headers[j].is_stale]
            self.source = min(sources, key=lambda j: j in suspects or headers[j].is_quarantined, default=None)
            if self.source is None:  # no peer has newer weights
                self._log.skip_to(self._log.newest)
        elif peer in waiting:
            healthy = {j: each for j, each in waiting.items() if j not in suspects}
            if any(waiting[peer].differs_from(each) for each in healthy.values()):
                first = min(
                    healthy, key=lambda j: (healthy[j].stride, sum(map(healthy[j].differs_from, healthy.values())))
                )
                if waiting[peer].differs_from(healthy[first]):
                    self.source, self.has_drifted = first, True

    def _average(self, own: SlotGradients, text: bytes, late: Tensor) -> Effects[tuple[SlotGradients, str]]:
        """All-reduce the gradients. Return their weighted mean, and the optimizer settings that one member passed as `text`.

        A site with the stride k has a batch in every k-th round, but adds 1/k of its samples to the divisor in each round. So a sample
        has the same weight whichever other sites contribute to its round.

        The mean replaces `own.values`. They are unchanged if the all-reduce fails. `late` is all-reduced in place.
        """
        weights = own.weights if self.state.weighting == "samples" else own.weights.sign()
        parts = self._pending.parts(own.slots, own.values)
        sizes, buffers = [*map(len, parts[:-1])], parts[-1] * weights[-1]
        stride = self._stride if self.state.weighting == "samples" else 1.0
        strides = self._rows(torch.tensor([stride * bool(weights.any())], device="cpu")).view(-1)
        samples = torch.cat([(weights * own.present)[:-1], zeros(1)]).max()[None]  # 0 in a round without a batch
        exact = [
            weights / stride,
            strides,
            samples,
            own.present.clone(),
            torch.tensor([*text], dtype=torch.float32, device="cpu"),
            buffers,
            late.view(-1),
        ]
        if len(self._staged) < (size := self._padded(sum(sizes) + sum(map(len, exact)))):
            self._staged = zeros(size)
        gradients = self._staged[: sum(sizes)]
        for part, weight, out in zip(parts, weights.tolist(), gradients.split_with_sizes(sizes), strict=False):
            torch.mul(part, weight, out=out)
        if self._ratio and sizes and len(self._view.members) > 1:
            yield from self._sum_factors(own.slots[:-1], gradients.split_with_sizes(sizes), exact)
        elif self.state.wire.name.kind == "fp32":
            gradients = yield from self._sum(exact, num_staged=len(gradients))
        else:
            gradients = yield from self._sum([], self.state.wire, num_staged=len(gradients))
            yield from self._sum(exact)
        weights, strides, samples, present, letters, *_ = exact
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
