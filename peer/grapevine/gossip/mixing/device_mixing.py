"""Mixing for a model that stays on an accelerator. The formats work on the host, so the exchanged elements are copied there and back."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, Update
from grapevine.gossip.core.effects import Accumulated, Inbox
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing.formats import NOTHING, Mixing, MixingWrapper
from grapevine.wire.slice_header import Span
from grapevine_topology import RoundPlan


class DeviceMixing(MixingWrapper):
    """Updates the elements of `PeerState.staging` that another format uses, and copies its results to the device."""

    def __init__(self, state: PeerState, outliers: Outliers, inner: Mixing) -> None:
        super().__init__(state, outliers, inner)
        self._on_device = state.params

    def encode(self, spans: Mapping[int, Span]) -> dict[int, Tensor]:
        self._fetch(spans.values())
        return self._inner.encode(spans)

    def mix_(
        self,
        plan: RoundPlan,
        inbox: Inbox,
        done: Accumulated,
        late: Mapping[int, Tensor] = NOTHING,
        spans: Mapping[int, Span] = NOTHING,
    ) -> Update:
        received = [spans.get(j, self._whole) for j in inbox.vectors]
        self._fetch(received)
        update = self._inner.mix_(plan, inbox, done, late, spans)
        for part in union(received):
            self._on_device[part].copy_(self._x[part])
        return update

    def _fetch(self, spans: Iterable[Span]) -> None:
        for part in union(spans):
            self._x[part].copy_(self._on_device[part])


def union(spans: Iterable[Span]) -> Iterator[slice]:
    """Yield disjoint slices that cover the same elements as the spans."""
    covered = 0
    for start, stop, _ in sorted(spans):
        if stop > covered:
            yield slice(max(start, covered), stop)
            covered = stop
