"""Encodes and mixes the slices that gossip/exchange/slices.py chooses for the edges of a peer."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from statistics import median_high
from typing import Final

import torch

from grapevine.gossip.core.algorithm import Bottleneck, PeerState, Update, check_symmetric, lazy_buffers
from grapevine.gossip.core.effects import Accumulated, Effects, GetSeconds, Inbox, Mix, MixResult, Seconds
from grapevine.gossip.core.outliers import CORRUPT
from grapevine.gossip.exchange.slices import PayloadCosts, SlicedEdge, are_equal
from grapevine.gossip.mixing.formats import Mixing, agreed_plan
from grapevine.gossip.mixing.references import WORK, ReferenceMixing
from grapevine.wire.slice_header import Span
from grapevine_topology import RoundPlan

#: The usual duration of a step is the median of this many rounds.
STEP_WINDOW: Final = 8


class SliceMixing:
    """The exchanges of one peer with `--mixing-order auto`. Call `exchange`, then `mix` with its answer, and at last `end_round`.

    Args:
        mixing: The format of `--wire-dtype`.
        changes: The format with int8 changes, or None if the user has chosen a format.
        wrap: Adds to `changes` whatever `mixing` does besides the format.
    """

    def __init__(
        self, state: PeerState, mixing: Mixing, changes: ReferenceMixing | None, wrap: Callable[[Mixing], Mixing]
    ) -> None:
        self._state, self._changes = state, changes
        self._mixings = {False: mixing} if changes is None else {False: mixing, True: wrap(changes)}  # by `is_int8`
        total = state.size_on_wire
        whole_bytes = mixing.num_bytes(Span.whole(total))
        int8_bytes = self._mixings.get(True, mixing).num_bytes(Span.whole(total)) / whole_bytes
        self._costs = PayloadCosts(total, whole_bytes, int8_bytes, WORK)
        self._has_model = state.params.numel() > 0  # the task `timing` has only headers
        self._edges: dict[int, SlicedEdge] = {}  # also those of former neighbours, which a random graph brings back
        self._neighbors: Collection[int] | None = None  # None if the graph never loses an edge
        self._steps: deque[float] = deque(maxlen=STEP_WINDOW)
        self._step_seconds = 0.0  # of this round
        self._last = MixResult({}, {}, frozenset(), frozenset())

    def has_work(self, plan: RoundPlan) -> bool:
        """Return whether there is anything to exchange during the computation of this round."""
        has_slices = any(j in self._edges and not self._edges[j].span.is_whole for j in plan.neighbors)
        return bool(has_slices or self._last.busy or self._last.waiting)

    def exchange(self, plan: RoundPlan, *, whole: bool, slices: bool) -> Mix:
        """Return the effect for the planned edges that carry whole models, slices, or both. It also answers waiting neighbours."""
        check_symmetric(plan)
        for j in self._last.waiting.union(plan.neighbors).difference(self._edges):
            self._edges[j] = SlicedEdge(self._costs)
        planned = (j for j in plan.neighbors if (whole if self._edges[j].span.is_whole else slices))
        step_seconds = median_high(self._steps or [0.0])
        headers = {
            j: self._edges[j].header(
                step_seconds,
                allows_int8=self._changes is not None and self._changes.can_add(j),
                overlaps_whole=whole and slices,
            )
            for j in sorted(self._last.waiting.union(planned) - self._last.busy)
        }
        send: dict[int, torch.Tensor] = {}
        for is_int8, mixing in self._mixings.items():
            spans = {j: self._edges[j].span for j, each in headers.items() if each.is_int8 == is_int8}
            spans = {j: span for j, span in spans.items() if headers[j].stop > span.start}
            headers |= {j: headers[j]._replace(num_bytes=mixing.num_bytes(span)) for j, span in spans.items()}
            send |= mixing.encode(spans) if spans and self._has_model else {}
        send |= {j: torch.empty(0) for j in headers if j not in send}
        return Mix(send, dict(zip(plan.neighbors, plan.weights, strict=True)), headers=headers)

    def mix(self, plan: RoundPlan, answer: MixResult, done: Accumulated) -> Effects[Update]:
        """Mix the received slices into the model, and choose the next ones. Return an `Update` that reports the work `done`."""
        update = self._mix_(plan, answer, done)
        seconds: Seconds = yield GetSeconds()
        self._step_seconds = seconds.accumulating
        self._advance(answer, update, seconds.calculating)
        return update

    def _mix_(self, plan: RoundPlan, answer: MixResult, done: Accumulated) -> Update:
        update, spans = Update(done, answer.lost), {}
        for j, pair in answer.pairs.items():
            assert pair.own is not None
            if pair.remote is None or not self._edges[j].is_valid(pair.remote):
                update = update.merged(Update(done, {j: CORRUPT}))
            elif not (pair.own.num_bytes and pair.remote.num_bytes):
                continue
            elif not are_equal(pair.own, pair.remote):
                update = update.merged(Update(done, {j: "restarted"}))
            elif pair.received.shape != pair.sent.shape:
                update = update.merged(Update(done, {j: CORRUPT}))
            else:
                spans[j] = pair.own.is_int8, Span(pair.own.start, pair.own.stop, self._costs.total)
        if not (self._has_model and spans):
            return update.merged(Update(done, num_received=len(spans), neighbor_distance=0.0 if spans else None))
        plan, pairs = agreed_plan(plan, answer), answer.pairs
        with lazy_buffers(self._state):  # also after the step, because the other end may mix before its own
            for is_int8, mixing in self._mixings.items():  # fp32 first, because it needs the model as it was sent
                if chosen := {j: span for j, (each, span) in spans.items() if each == is_int8}:
                    inbox = Inbox({j: pairs[j].received for j in chosen})
                    late = {j: pairs[j].sent for j in chosen if pairs[j].staleness}
                    update = update.merged(mixing.mix_(plan, inbox, done, late, chosen))
        return update

    def _advance(self, answer: MixResult, update: Update, seconds: float) -> None:
        """Choose the next slice of each completed exchange, given the result of `_mix_` and its duration."""
        self._last = answer._replace(pairs={})
        for j, pair in answer.pairs.items():
            edge, own, remote = self._edges[j], pair.own, pair.remote
            if own is None or remote is None or not edge.is_valid(remote):
                continue
            edge.observe(own, remote, pair.seconds, seconds if are_equal(own, remote) else None)
            edge.advance(own, remote, update.lost.get(j, ""))
            if self._changes is not None and not edge.is_int8:
                self._changes.discard(j)

    def end_round(self) -> None:
        """Record for how long the round has computed."""
        self._steps.append(self._step_seconds)

    def bottleneck(self) -> Bottleneck | None:
        """Return the edge with the smallest slices, or None if all edges exchange whole models."""
        current = (j for j in self._edges if self._neighbors is None or j in self._neighbors)
        size, j = min(((self._edges[j].span.size, j) for j in current), default=(self._costs.total, -1))
        return None if size == self._costs.total else Bottleneck(j, self._costs.total / size, self._edges[j].cause)

    def retain_neighbors(self, peers: Collection[int]) -> None:
        self._neighbors = peers
        if self._changes is not None:
            self._changes.retain_neighbors(peers)
