"""The edges of `--mixing-order step-first` and `mix-first`, and of plug-ins: all exchange whole models, in the same phase of the round."""

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, Update, check_symmetric, lazy_buffers
from grapevine.gossip.core.effects import Accumulated, Effects, Exchange, Inbox, Mix, MixResult
from grapevine.gossip.mixing.clipping import Clipping
from grapevine.gossip.mixing.formats import Mixing, agreed_plan
from grapevine_topology import RoundPlan


class Owner(Protocol):
    """The attributes of a `GossipAlgorithm` that a plug-in may replace after the constructor."""

    mixing: Mixing

    @property
    def tolerates_staleness(self) -> bool: ...


class WholeModels:
    """Exchanges and mixes whole models."""

    def __init__(self, state: PeerState, owner: Owner, clipping: Clipping | None) -> None:
        self.state, self._owner, self._clipping = state, owner, clipping
        self._last = MixResult({}, {}, frozenset(), frozenset())

    def exchange(self, plan: RoundPlan) -> Exchange | Mix | None:
        """Return the effect that swaps models in this round, or None if there is nothing to do. Pass its answer to `mix`."""
        check_symmetric(plan)
        with self.state.memory_wait():
            if not (self.state.plan.carried_exchanges and self._owner.tolerates_staleness):
                return self._owner.mixing.exchange(plan) if plan.neighbors else None
            peers = tuple(sorted(self._last.waiting.union(plan.neighbors) - self._last.busy))
            send = self._owner.mixing.exchange(plan._replace(neighbors=peers)).send if peers else {}
        return Mix(send, dict(zip(plan.neighbors, plan.weights, strict=True)))

    def mix(self, plan: RoundPlan, answer: Inbox | MixResult, done: Accumulated) -> Update:
        """Mix the received models into this peer's model, and return an `Update` that reports the work `done`."""
        late: Mapping[int, Tensor] = {}
        if isinstance(answer, MixResult):
            self._last, pairs = answer._replace(pairs={}), answer.pairs.items()
            plan, late = agreed_plan(plan, answer), {j: pair.sent for j, pair in pairs if pair.staleness}
            answer = Inbox({j: pair.received for j, pair in pairs}, answer.lost)
        with self.state.memory_wait():
            if self._clipping is not None:
                plan = self._clipping.clip(plan, answer.vectors, late)
            return self._owner.mixing.mix_(plan, answer, done, late)

    def exchange_and_mix(self, plan: RoundPlan, done: Accumulated) -> Effects[Update]:
        earlier = Update(done)
        if self._last.busy:  # mixing the exchanges that have ended frees their edges for this round
            earlier = self.mix(plan, (yield Mix({}, {}, only_collects=True)), done)
        exchange = self.exchange(plan)
        return earlier.merged(self.mix(plan, Inbox({}) if exchange is None else (yield exchange), done))


class FixedOrder(NamedTuple):
    """Implements `Edges`: either all edges overlap the computation, or all follow the step."""

    models: WholeModels
    overlaps: bool

    def start_overlapped(self, plan: RoundPlan) -> Effects[Exchange | Mix | None]:
        yield from ()
        return self.models.exchange(plan) if self.overlaps else None

    def are_all_slow(self, plan: RoundPlan) -> bool:
        return False

    def finish(self, plan: RoundPlan, models: Inbox | MixResult, done: Accumulated) -> Effects[Update]:
        yield from ()
        if not self.overlaps:
            return Update(done)
        with self.models.state.memory_wait(), lazy_buffers(self.models.state):
            return self.models.mix(plan, models, done)

    def mix_after_step(self, plan: RoundPlan, done: Accumulated) -> Effects[Update]:
        return Update(done) if self.overlaps else (yield from self.models.exchange_and_mix(plan, done))
