"""Measures the `Pace` of one peer, and keeps the weights in its `PeerState` up to date. run_weights.py has the rules."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final

from grapevine.gossip.core.algorithm import PeerState
from grapevine.gossip.core.effects import Accumulated
from grapevine.gossip.core.run_weights import MIN_MASS, Pace, RunWeights, delay, rate_factor, step_limit, weigh
from grapevine.gossip.core.sample_clock import RATE_ROUNDS
from grapevine.wire.slice_header import SliceHeader
from grapevine_topology import RoundPlan
from grapevine_topology.schedule import make_plan

#: Computing the weights takes time for each peer. So a run with N peers does it at most once in 1 + N // PEERS_PER_ROUND rounds.
PEERS_PER_ROUND: Final = 16


class Weighing:
    """One peer's part in the weights of its run. The interpreter calls the methods in the order in which they are defined.

    Args:
        links: Returns the neighbours of a peer, given a round and that peer.
    """

    def __init__(self, state: PeerState, links: Callable[[int, int], Iterable[int]]) -> None:
        self._state, self._links = state, links
        self._has_masses = bool(state.plan.model_weights) and state.params.numel() > 0
        self._weights = RunWeights()
        self._paces: Mapping[int, Pace] = {}
        self._num_rounds = self._num_steps = 0
        self._steps = self._delay = self._mixing = self._mixed_in_round = 0.0

    def begin_round(self, round: int, paces: Callable[[], Mapping[int, Pace]]) -> None:
        """Update the state. `paces` returns the same object until a pace changes. Without any, all peers count the same."""
        state = self._state
        if not (self._has_masses or state.plan.scale_lr):
            return
        state.step_limit = step_limit(self._mixing / state.steps_in_round)
        is_due = not self._num_rounds or not round % (1 + len(self._paces) // PEERS_PER_ROUND)
        if not is_due:
            return
        before, self._paces = self._paces, paces()
        if self._paces is before:
            return
        if self._has_masses:
            self._weights = weigh(self._paces, partial(self._links, round))
            own = self._weights.peers.get(state.peer)
            state.sample_weight = own.per_sample if own else 0.0
            idle = MIN_MASS if self._paces else 1.0
            state.model_mass = own.mass if own else idle
            state.weight_in_mean = own.in_mean if own else idle
            state.num_averaged = self._weights.num_averaged
            factor = self._weights.rate_factor
        else:
            factor = rate_factor(self._paces, {j: 1.0 for j, pace in self._paces.items() if pace.samples})
        if state.plan.scale_lr:
            state.rate_factor = factor

    def plan(self, plan: RoundPlan) -> RoundPlan:
        """Return the plan with the weights that this peer applies, if all exchanges end with their round."""
        if not self._has_masses:
            return plan
        weights = tuple(map(self.weight, plan.neighbors, plan.weights, strict=False))
        if weights == plan.weights:
            return plan
        return make_plan(plan.round, plan.peer, dict(zip(plan.neighbors, weights, strict=True)), plan.active_matchings)

    def weight(self, neighbor: int, agreed: float, header: SliceHeader | None = None) -> float:
        """Count an exchange of a slice or of the whole model, and return the weight that this peer applies."""
        if not self._has_masses:
            return agreed
        fraction = 1.0 if header is None else (header.stop - header.start) / self._state.size_on_wire
        self._mixed_in_round += agreed * fraction
        return agreed * self._weights.mixing_factor(self._state.peer, neighbor)

    def end_round(self, done: Accumulated) -> Pace:
        """Return this peer's pace. The sample clock measures its `samples`."""
        self._num_rounds += 1
        window = min(self._num_rounds, RATE_ROUNDS)
        steps = done.num_chunks if self._state.has_script else done.num_samples > 0
        self._steps += (steps - self._steps) / window
        if done.num_samples:
            self._num_steps += 1
            latest = delay(done.staleness, self._state.descent)
            self._delay += (latest - self._delay) / min(self._num_steps, RATE_ROUNDS)
        self._mixing += (self._mixed_in_round - self._mixing) / window
        self._mixed_in_round = 0.0
        if not self._has_masses:
            return Pace(0.0, self._steps if self._state.has_script else 1.0, shortening=self._state.shortening)
        return Pace(0.0, self._steps, self._delay, self._mixing, self._state.shortening)
