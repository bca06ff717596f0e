"""The edges of `--mixing-order auto`: encodes and mixes the slices that gossip/exchange/slices.py chooses."""

import math
from collections import deque
from collections.abc import Callable, Collection
from statistics import median_high
from typing import Final

import torch

from grapevine.gossip.core.algorithm import Bottleneck, PeerState, Update, check_symmetric, lazy_buffers, zeros
from grapevine.gossip.core.effects import (
    FINISH_MIX,
    Accumulated,
    Effects,
    GetSeconds,
    Inbox,
    Mix,
    MixResult,
    ModelPair,
    Seconds,
    StartTrainer,
)
from grapevine.gossip.core.link_model import WINDOW, Rate, short_seconds
from grapevine.gossip.core.outliers import CORRUPT
from grapevine.gossip.exchange.instability import Instability
from grapevine.gossip.exchange.slices import PayloadCosts, SlicedEdge, are_equal
from grapevine.gossip.mixing import outer_momentum
from grapevine.gossip.mixing.drift import DriftCorrection
from grapevine.gossip.mixing.formats import Mixing, agreed_plan
from grapevine.gossip.mixing.references import WORK, ReferenceMixing
from grapevine.options.methods import DecentralizedSGD
from grapevine.wire.slice_header import SliceHeader, Span
from grapevine_topology import RoundPlan

NO_WORK: Final = Accumulated(zeros(0), 0, 0, 0.0, (), "")
#: Mixing may take as long as a short exchange. Quantized slices get this multiple of it if they are mixed during the computation.
OVERLAPPED_BUDGET: Final = 3.0
#: Encoding and mixing together take at most about this multiple of the mixing alone (bench/mixing_costs.py).
WITH_ENCODING: Final = 1.8


class SliceMixing:
    """Implements `Edges`: slow edges overlap the computation, and fast ones exchange the whole model after the step.

    With mixed gradients, fast edges exchange their models during the computation too, and then their gradients. For SGD, that is the same.

    Args:
        mixing: The format of `--wire-dtype`.
        references: The quantized format, or None if the user has chosen a format.
        wrap: Adds to `references` whatever `mixing` does besides the format.
        drift: The drift correction that both formats feed, if the run has one.
    """

    def __init__(
        self,
        state: PeerState,
        mixing: Mixing,
        references: ReferenceMixing | None,
        wrap: Callable[[Mixing], Mixing],
        drift: DriftCorrection | None = None,
    ) -> None:
        assert isinstance(state.options, DecentralizedSGD)
        self._state, self._options, self._references, self._drift = state, state.options, references, drift
        self._instability = Instability(
            state.params, [each for each in state.tensor_bounds if each <= state.num_parameters]
        )
        self._momentum: dict[int, float] = {}  # of each edge's last exchange
        self._formats = {False: mixing} if references is None else {False: mixing, True: wrap(references)}
        whole = Span.whole(state.size_on_wire)
        whole_bytes = mixing.num_bytes(whole)
        work = WORK / OVERLAPPED_BUDGET if state.plan.mix_during_computation else WORK
        quantized_bytes = self._formats.get(True, mixing).num_bytes(whole) / whole_bytes
        self._costs = PayloadCosts(whole.total, whole_bytes, quantized_bytes, work)
        self._has_model = state.params.numel() > 0  # the task `timing` has only headers
        self._edges: dict[int, SlicedEdge] = {}  # also those of former neighbours, which a random graph brings back
        self._neighbors: Collection[int] | None = None  # None if the graph never loses an edge
        self._steps: deque[float] = deque(maxlen=2 * WINDOW)
        self._cpu, self._shortest_mixing = Rate(), math.inf
        self._last = MixResult({}, {}, frozenset(), frozenset())
        self._has_overlapped = False  # in this round
        self._early = Update(NO_WORK)  # what this round has mixed during the computation

    # the phases of a round

    def start_overlapped(self, plan: RoundPlan) -> Effects[Mix | None]:
        check_symmetric(plan)
        if self._drift is not None:
            self._drift.begin_round(plan)
        has_large_slices = self._has_model and any(self._edges[j].has_large_slice for j in self._current_edges())
        with self._state.memory_wait():
            self._instability.begin_round(has_large_slices=has_large_slices)
        self._early = Update(NO_WORK)
        choices, last = self._state.plan, self._last
        due = last.waiting.union(j for j in plan.neighbors if choices.mix_gradients or not self._edge(j).is_fast)
        self._has_overlapped = bool(due or last.busy or choices.mix_gradients or self.are_all_slow(plan))
        if not self._has_overlapped:
            return None
        if not choices.mix_during_computation:
            return self._exchange(plan, due)
        yield StartTrainer(may_lag=self.are_all_slow(plan))
        self._early = yield from self._mix_until_closed(plan, due)
        return FINISH_MIX

    def _mix_until_closed(self, plan: RoundPlan, due: frozenset[int]) -> Effects[Update]:
        """Open one exchange on each of these edges as soon as it is free, and mix each result as soon as it has arrived."""
        update = Update(NO_WORK)
        while True:
            effect = self._exchange(plan, due)
            answer: MixResult = yield effect
            if answer.has_closed:
                return update
            update = update.merged((yield from self._mix(plan, answer, NO_WORK)))
            mixed = answer.pairs.keys() - update.lost.keys()
            growing = (j for j in plan.neighbors if j in mixed and self._edges[j].is_growing)
            due = due.difference(effect.send).union(answer.waiting, growing)
            due = frozenset(j for j in due if not self._edge(j).is_fast)

    def are_all_slow(self, plan: RoundPlan) -> bool:
        edges = [self._edge(j) for j in plan.neighbors or self._edges]  # a round of MATCHA can have no neighbour
        return bool(edges) and not any(edge.is_fast for edge in edges)

    def finish(self, plan: RoundPlan, models: Inbox | MixResult, done: Accumulated) -> Effects[Update]:
        seconds: Seconds = yield GetSeconds()
        if done.num_samples or seconds.accumulating > short_seconds(max(self._steps, default=0.0)):  # not skipped
            self._steps.append(seconds.accumulating)
        if isinstance(models, Inbox):
            return Update(done)
        return self._early.merged((yield from self._mix(plan, models, done)))

    def mix_after_step(self, plan: RoundPlan, done: Accumulated) -> Effects[Update]:
        update = Update(done)
        if not self._state.plan.mix_gradients:
            effect = self._exchange(plan, self._last.waiting.union(j for j in plan.neighbors if self._edge(j).is_fast))
            if effect.send or not self._has_overlapped:  # each round must learn which neighbours wait
                update = yield from self._mix(plan, (yield effect), done)
        self._state.bottleneck, self._state.seconds_per_model = self._bottleneck(), self._seconds_per_model()
        return update

    # sending

    def _edge(self, neighbor: int) -> SlicedEdge:
        if neighbor not in self._edges:
            self._edges[neighbor] = SlicedEdge(self._costs, (self._state.peer, neighbor), self._options.max_staleness)
        return self._edges[neighbor]

    def _exchange(self, plan: RoundPlan, peers: frozenset[int]) -> Mix:
        """Return the effect that sends its next slice to each of these peers whose edge is free."""
        edges = {j: self._edge(j) for j in sorted(peers - self._last.busy)}
        step = median_high(self._steps or [0.0])
        headers = {j: self._header(plan, j, step) for j in edges}
        send = {j: torch.empty(0, device="cpu") for j in edges}
        for is_quantized, mixing in self._formats.items():
            spans = {j: edge.span for j, edge in edges.items() if edge.is_quantized == is_quantized}
            spans = {j: span for j, span in spans.items() if headers[j].stop > span.start}
            headers |= {j: headers[j]._replace(num_bytes=mixing.num_bytes(span)) for j, span in spans.items()}
            with self._state.memory_wait():
                send |= mixing.encode(spans) if spans and self._has_model else {}
        is_late = self._state.unmixed_steps > self._state.local_steps  # full corrections would then oscillate
        weights = dict(zip(plan.neighbors, (plan.lazy() if is_late else plan).weights, strict=True))
        # An element of a sliced edge is mixed only once in many rounds, so it gets the weights of these rounds.
        weights |= {j: weights[j] * (edges[j].span.total / edges[j].span.size) for j in weights.keys() & edges.keys()}
        slow = frozenset(j for j, edge in edges.items() if not edge.is_fast)
        is_patient = any(edge.is_fast and edge.is_unstable for edge in edges.values())
        return Mix(send, weights, headers=headers, overlapped=slow, extra_seconds=is_patient * step)

    def _header(self, plan: RoundPlan, j: int, step: float) -> SliceHeader:
        """Return the header of the next exchange with a neighbour, without `num_bytes`. A step takes this many seconds."""
        state, edge, references = self._state, self._edges[j], self._references
        degree = max(len(plan.neighbors), 1)
        work = degree * WITH_ENCODING * (WORK if edge.is_quantized else 1.0)
        # Smaller slices would not lower the fixed cost of a mixing.
        cpu_seconds = max(short_seconds(step) / degree, 2 * self._shortest_mixing)
        header = edge.header(
            step,
            cpu_seconds * self._cpu.per_second,
            allows_quantized=references is not None and references.can_add(j),
            allows_whole=self._drift is not None and len(plan.neighbors) == 1,
            lead=step if state.plan.mix_gradients else 0.0,
            free_core_seconds=work / self._cpu.per_second
            if state.has_free_core and state.plan.mix_during_computation
            else None,
            is_unstable=self._instability.has_alarm,
        )
        if header.allows_quantized and references is not None and not references.reserve():
            header = header._replace(allows_quantized=False)
        if state.plan.outer_momentum:
            num_peers = min(state.num_peers + state.num_added, state.num_averaged)
            steps = max(state.local_steps, state.unmixed_steps)
            momentum = outer_momentum.proposal(edge, self._options.outer_momentum, num_peers, steps)
            header = header._replace(outer_momentum=momentum)
        if self._drift is not None:
            header = header._replace(drift_gain=self._drift.proposal(j, edge.span, is_quantized=edge.is_quantized))
        return header

    # receiving

    def _mix(self, plan: RoundPlan, answer: MixResult, done: Accumulated) -> Effects[Update]:
        """Mix the received slices into the model, and choose the next ones. Return an `Update` that reports the work `done`."""
        self._last = answer._replace(pairs={})
        spans, lost = self._matching_spans(answer)
        update = Update(done, {**lost, **answer.lost})
        if spans:
            update = update.merged(self._mix_(plan, answer, spans, done))
            seconds: Seconds = yield GetSeconds()
            work = sum(span.size * (WORK if self._edges[j].is_quantized else 1.0) for j, span in spans.items())
            self._cpu.observe(work, seconds.calculating)
            self._shortest_mixing = min(self._shortest_mixing, seconds.calculating)
            for j in spans.keys() - update.lost.keys():
                self._edges[j].count_mixed(plan.round)
        for j, pair in answer.pairs.items():
            edge = self._edges[j]
            if pair.own is not None and pair.remote is not None and edge.is_valid(pair.remote):
                edge.link = pair.link or edge.link
                edge.advance(pair.own, pair.remote, update.lost.get(j, ""))
                if self._references is not None and not edge.is_quantized and edge.span.size >= edge.span.total // 2:
                    self._references.discard(j)
        return update

    def _matching_spans(self, answer: MixResult) -> tuple[dict[int, Span], dict[int, str]]:
        """Return the elements of the exchanges that can be mixed, and why others can't."""
        spans, lost = {}, {}
        for j, pair in answer.pairs.items():
            assert pair.own is not None
            if pair.remote is None or not self._edges[j].is_valid(pair.remote):
                lost[j] = CORRUPT
            elif not (pair.own.num_bytes and pair.remote.num_bytes):
                continue
            elif not are_equal(pair.own, pair.remote):
                lost[j] = "restarted"
            elif pair.received.shape != pair.sent.shape:
                lost[j] = CORRUPT
            else:
                spans[j] = Span(pair.own.start, pair.own.stop, self._costs.total)
        return spans, lost

    def _mix_(self, plan: RoundPlan, answer: MixResult, spans: dict[int, Span], done: Accumulated) -> Update:
        self._momentum |= {j: _agreed_momentum(answer.pairs[j]) for j in spans}
        if not self._has_model:
            return Update(done, num_received=len(spans), neighbor_distance=0.0)
        update, plan, pairs = Update(done), agreed_plan(plan, answer), answer.pairs
        if self._drift is not None:
            self._drift.agree({j: pairs[j] for j in spans})
        if self._references is not None:
            degree = max(len(self._current_edges()), 1)
            self._references.momentum = {j: self._momentum[j] / degree for j in spans}
        # Buffers are lazy also after the step, because the other end may mix before its own.
        with self._state.memory_wait(), lazy_buffers(self._state):
            for is_quantized, mixing in self._formats.items():  # fp32 first, because it needs the model as it was sent
                if chosen := {j: span for j, span in spans.items() if self._edges[j].is_quantized == is_quantized}:
                    inbox = Inbox({j: pairs[j].received for j in chosen})
                    late = {j: pairs[j].sent for j in chosen if pairs[j].is_copy}
                    update = update.merged(mixing.mix_(plan, inbox, done, late, chosen))
        return update

    def _current_edges(self) -> list[int]:
        return [j for j in self._edges if self._neighbors is None or j in self._neighbors]

    def _bottleneck(self) -> Bottleneck | None:
        """Return the edge with the smallest slices, or None if all edges exchange whole models."""
        measured = (j for j in self._current_edges() if not self._edges[j].is_growing)
        size, j = min(((self._edges[j].span.size, j) for j in measured), default=(self._costs.total, -1))
        if size == self._costs.total:
            return None
        edge = self._edges[j]
        return Bottleneck(j, self._costs.total / size, edge.cause, edge.rounds_per_model, self._momentum.get(j, 0.0))

    def _seconds_per_model(self) -> float:
        edges = [self._edges[j] for j in self._current_edges()]
        if not edges or any(each.is_fast or each.is_growing for each in edges):
            return 0.0
        return median_high(self._steps or [0.0]) * self._costs.total / max(1, *(each.span.size for each in edges))

    def retain_neighbors(self, peers: Collection[int]) -> None:
        self._neighbors = peers
        if self._references is not None:
            self._references.retain_neighbors(peers)


def _agreed_momentum(pair: ModelPair) -> float:
    """Return the smaller of the two proposals, or 0 if the neighbour's is invalid."""
    assert pair.own is not None
    assert pair.remote is not None
    return min(pair.own.outer_momentum, pair.remote.outer_momentum) if pair.remote.outer_momentum > 0 else 0.0
