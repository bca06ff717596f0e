"""Drift correction for non-IID data: a peer accumulates what the mixing changes, and adds it to its next steps.

    after an exchange:  m += gain * w * (x_j - x_i),  where w is the weight of the exchange
    with each step:     x += m,  m *= DECAY

With non-IID data, each step pulls a peer away from the others in about the same direction, and the mixing pulls it back. m learns that
direction and cancels it. This is Exact Diffusion (Yuan, Ying, Zhao, Sayed 2017, arXiv 1702.05122) with a smaller gain, and with a decay.
It works with any optimizer. It uses only models that the peers exchange anyway, so it keeps a script's differential privacy.

**The mean.** Each end of an edge proposes a gain in the header of the exchange, and both use the smaller one. So they add
opposite amounts, and the vectors m of all peers sum to 0. The decay restores that sum, and the mean, if the ends mix in different rounds.
It also restores the sum after a peer is lost or restarted, so m is in no checkpoint.

**Stability.** `stable_gain` derives the gain for whole models that are exchanged as planned. If an element is exchanged
n times less often, because of slices or a busy link, m acts n times as long before it is corrected. So its gain is n times smaller. Such
edges also lose their order, and may all mix an element at once. `LATE_GAIN` covers that case; it is stable in tests, but not proven.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState
from grapevine.gossip.core.effects import Accumulated, ModelPair
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.core.spare_memory import edited_beside
from grapevine.options.plan import MAX_DRIFT_ROUNDS
from grapevine.wire.compression import piece_size, pieces
from grapevine.wire.devices import beside
from grapevine.wire.slice_header import Span
from grapevine_topology import RoundPlan
from grapevine_topology.stability import DECAY

#: The gain of a slice or a late exchange is at most this value, divided by the rounds between two exchanges of an element on its edge.
LATE_GAIN: Final = 0.5
#: With Adam, the gain of a quantized edge is multiplied by this. In measurements, the full gain raised its loss, but lowered that of SGD.
QUANTIZED_ADAM_GAIN: Final = 0.25
#: m is freed when it has shrunk by this factor since the last exchange that has changed it.
NEGLIGIBLE: Final = 1e-4


@dataclass(slots=True)
class _Pace:
    """How often an edge completes an exchange.

    Attributes:
        rounds: The rounds since the last one, or since the first one began. `planned` counts those whose plan has the edge.
        before: The same two numbers when the last one was completed.
        was_late: Whether the last one was mixed after the round in which it began.
    """

    rounds: int = 0
    planned: int = 0
    before: tuple[float, float] = (math.inf, math.inf)
    was_late: bool = False


class DriftCorrection:
    """The vector m of one peer, in `SpareMemory`. It covers the parameters but not the buffers, because a variance must not overshoot."""

    def __init__(self, state: PeerState, outliers: Outliers) -> None:
        self._state, self._outliers = state, outliers
        self._m: Tensor | None = None
        self._paces: dict[int, _Pace] = {}
        self._gains: dict[int, float] = {}  # of the exchanges that are being mixed
        self._rate = self._left = 0.0

    def begin_round(self, plan: RoundPlan) -> None:
        for j, pace in self._paces.items():
            pace.rounds += 1
            pace.planned += j in plan.neighbors

    def proposal(self, neighbor: int, span: Span, *, is_quantized: bool = False) -> float:
        """Return the gain that this peer proposes for an exchange of these elements. It is 0 for the first one of an edge."""
        pace = self._paces.setdefault(neighbor, _Pace())
        rounds, planned = (
            max(now, before, 1) * span.total / span.size
            for now, before in zip((pace.rounds, pace.planned), pace.before, strict=True)
        )
        if planned == 1 and not pace.was_late:
            return self._state.drift_gain
        gain = min(self._state.drift_gain / planned, LATE_GAIN / rounds) if rounds <= MAX_DRIFT_ROUNDS else 0.0
        return gain * QUANTIZED_ADAM_GAIN if is_quantized and self._state.plan.workload.is_adam else gain

    def agree(self, pairs: Mapping[int, ModelPair]) -> None:
        """Choose the gains of completed exchanges. The distance to a peer that is far behind is no drift, so it does not count."""
        self._gains, one_way = {}, self._outliers.exempt
        for j, pair in pairs.items():
            pace = self._paces[j]
            self._paces[j] = _Pace(before=(pace.rounds, pace.planned), was_late=pair.staleness > 0)
            if pair.own is not None and pair.remote is not None and j not in one_way and pair.remote.drift_gain > 0:
                self._gains[j] = min(pair.own.drift_gain, pair.remote.drift_gain)

    def follows(self, neighbor: int) -> bool:
        """Return whether the exchange that is being mixed has a gain."""
        return bool(self._gains.get(neighbor))

    def add(self, neighbor: int, start: int, difference: Tensor, weight: float = 1.0) -> None:
        """Record that an exchange adds `weight * difference` to the elements from `start` on."""
        if self.follows(neighbor):
            if self._m is None:
                self._m = self._state.spare.zeros(self._state.num_parameters, self._state.params)
            self._left = 1.0
            with edited_beside(self._m[start : start + len(difference)], difference) as part:
                part.add_(difference[: len(part)], alpha=weight * self._gains[neighbor])

    def reset(self) -> None:
        """Discard m, because the model has been replaced."""
        self._m = None

    def apply_(self, plan: RoundPlan, done: Accumulated) -> None:
        """Add m to the model. Call this before the step, because a task's optimizer may constrain the parameters."""
        shrinkage = self._follow_rate(plan, done)
        self._left *= shrinkage * DECAY
        if self._left < NEGLIGIBLE:
            self._m = None
        if self._m is None:
            return
        x = self._state.params
        with self._state.memory_wait():
            for start, stop in pieces(len(self._m), piece_size(x)):
                m = self._m[start:stop]
                x[start:stop].add_(beside(m, x), alpha=shrinkage)
                m.mul_(shrinkage * DECAY)

    def _follow_rate(self, plan: RoundPlan, done: Accumulated) -> float:
        """Return by which factor the learning rate has fallen. The drift falls with it, so an unchanged m would scatter the models."""
        state, before = self._state, self._rate
        if state.controls_optimizer:
            self._rate = state.relative_rate(state.clock_after(plan.round))
        elif done.num_samples:
            self._rate = done.learning_rate
        return self._rate / before if 0 <= self._rate < before else 1.0
