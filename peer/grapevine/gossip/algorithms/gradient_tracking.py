"""Gradient tracking: DIGing (Nedic, Olshevsky, Shi 2017, arXiv 1607.03218). The variant for stochastic gradients is GNSD (Lu, Zhang, Sun,
Hong 2019).

In addition to its model, each peer has a tracker y_i, which estimates the mean gradient of all peers. With the gradient g_i(k) at x_i(k),
the learning rate eta, and y_i(-1) = g_i(-1) = 0:

    y_i(k)   = sum_j W_ij y_j(k-1) + g_i(k) - g_i(k-1)
    x_i(k+1) = sum_j W_ij x_j(k) - eta y_i(k)

W is doubly stochastic, so sum_i y_i(k) = sum_i g_i(k). This is the conservation law. If all models are equal and every y_i is 0, the mean
gradient is 0 too. So with a constant eta, the peers converge to the optimum of the mean loss, even if their own data are very different.
D-PSGD stops at a distance of order eta from it. Both vectors of a round are known at its beginning, so the exchange overlaps with the
computation. If a peer finishes no samples, its last gradient stays in the sum.

If the conservation law were violated once, the error would remain for the rest of the run. So x_j and y_j are one payload, and an exchange
counts on both ends or on none (`edge_atomic`). But two cases can still violate the law: a peer can stop, and in rare cases an exchange
counts on only one end (grapevine/transport/exchange.py). To correct such errors, each end stores how much its y_i has changed in total by
exchanges over the edge: z_ij = sum over rounds of W_ij (y_j - y_i) = -z_ji. So y_i = g_i + sum_j z_ij. The payload also has the number of
exchanges that counted on each edge. If the two ends have different numbers, or after MAX_MISSED_ROUNDS dropped exchanges in a row, z_ij is
subtracted from y_i and starts again at 0. Then the law is true again for the remaining peers.

Only parameters have trackers. Float buffers are mixed and change as in D-PSGD. Each peer sends [x_i | y_i | counts], d + p + n float32
values, to each neighbour per round. Memory in addition to D-PSGD: this vector, g_i [p], z_ij [p] for each edge, and received vectors of
twice the length. d is the number of parameters and buffers, p the number of parameters, and n the number of peers. All of these
are on the host, also if the model is on an accelerator.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from torch import Tensor

from grapevine.gossip.core.algorithm import (
    Algorithm,
    PeerState,
    RoundGenerator,
    Update,
    lazy_buffers,
    mix_,
    mixing_weights,
    scaled,
    zeros,
)
from grapevine.gossip.core.catching_up import EXACT_RATE
from grapevine.gossip.core.effects import Accumulated, Exchange, Inbox
from grapevine.gossip.core.outliers import CHANGES, OUTLIER
from grapevine.gossip.mixing.gossip_round import accumulate_during
from grapevine_topology import RoundPlan

MAX_MISSED_ROUNDS: Final = 3  # after this number of dropped exchanges in a row, the neighbour counts as stopped
COUNT_MODULUS: Final = 1 << 24  # float32 is exact up to this number; the count then starts again at 0


@dataclass(slots=True)
class _EdgeFlow:
    """The accumulated effect of one edge on the gradient tracker.

    Attributes:
        z: [p] z_ij, the total change of the tracker from exchanges over this edge.
        count: The number of successful exchanges.
        missed: The number of consecutive dropped exchanges.
    """

    z: Tensor
    count: int = 0
    missed: int = 0


class GradientTracking(Algorithm):
    name = "gradient-tracking"
    supports_healing = True
    sends_after_close = False
    vectors_in_payload = 2
    supports_varying_topology = True
    plain_sgd = True
    prepares_gradients = True

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        d, p = state.params.numel(), state.num_parameters
        self._payload = zeros(d + p + state.num_peers)
        self._x = self._payload[:d]  # x_i at the beginning of the round
        self.tracker = self._payload[d : d + p]
        self._counts = self._payload[d + p :]
        self.gradient = zeros(p)
        self._flows: dict[int, _EdgeFlow] = {}

    def edges(self) -> Mapping[Any, Any]:
        flows = {j: [flow.z, flow.count, flow.missed] for j, flow in self._flows.items()}
        return {"tracker": self.tracker, "gradient": self.gradient, "flows": flows}

    def restore_edges(self, edges: Mapping[Any, Any]) -> None:
        self.tracker.copy_(edges["tracker"])
        self.gradient.copy_(edges["gradient"])
        for j, (z, count, missed) in edges["flows"].items():
            self._flows[j] = _EdgeFlow(zeros(self.tracker.numel()).copy_(z), int(count), int(missed))

    def retain_neighbors(self, peers: Collection[int]) -> None:
        """Take back the flow of each removed edge, as its other end does too. This keeps the conservation law."""
        for j in [j for j in self._flows if j not in peers]:
            self.tracker.sub_(self._flows.pop(j).z)

    def catch_up_rate(self) -> float:
        return EXACT_RATE

    def round(self, plan: RoundPlan) -> RoundGenerator:
        done, inbox = yield from accumulate_during(self._prepare_exchange(plan))
        received, lost = self._accept(inbox)
        # The weights of an edge to a peer that is behind are not symmetric, so they would violate the conservation law.
        one_way = dict.fromkeys(received.keys() & self.outliers.exempt, "restarted")
        self._mix_trackers(plan, {j: received[j] for j in received if j not in one_way}, lost | one_way)
        self_weight, weights = mixing_weights(plan, received)
        d = self._x.numel()
        with lazy_buffers(self.state):
            mix_(self.state.params, self_weight, weights, {j: vector[:d] for j, vector in received.items()})
        self._step(plan, done)
        return Update(done, lost, len(received), self.outliers.distance())

    def _prepare_exchange(self, plan: RoundPlan) -> Exchange | None:
        if not plan.neighbors:
            return None
        self._x.copy_(self.state.params)
        for j in plan.neighbors:
            if j not in self._flows:
                self._flows[j] = _EdgeFlow(zeros(self.tracker.numel()))
            self._counts[j] = self._flows[j].count
        return Exchange.swap(plan.neighbors, self._payload)

    def _accept(self, inbox: Inbox) -> tuple[dict[int, Tensor], dict[int, str]]:
        """Return (the messages that count, in the order of the peer numbers; the dropped exchanges). Both ends make the same decision."""
        received, lost, d, p = {}, dict(inbox.lost), self._x.numel(), self.tracker.numel()
        for j in sorted(inbox.vectors):
            payload = inbox.vectors[j]
            reason = (
                ("restarted" if payload[d + p + self.state.peer] != self._counts[j] else None)
                or self.outliers.refusal(j, self.state.params, payload[:d])
                or self.outliers.refusal(j, self.tracker, payload[d : d + p], CHANGES)
            )
            if reason is None:
                received[j] = payload
            else:
                lost[j] = reason
        return received, lost

    def _mix_trackers(self, plan: RoundPlan, received: Mapping[int, Tensor], lost: Mapping[int, str]) -> None:
        """Average the trackers, and update each z_ij. If a neighbour has stopped or restarted, subtract its z_ij from the tracker."""
        d, p, y = self._x.numel(), self.tracker.numel(), self.tracker
        weights = dict(zip(plan.neighbors, plan.weights, strict=True))
        for j, vector in received.items():
            flow = self._flows[j]
            flow.count, flow.missed = (flow.count + 1) % COUNT_MODULUS, 0
            flow.z.add_(vector[d : d + p], alpha=weights[j]).sub_(y, alpha=weights[j])
        trackers = {j: vector[d : d + p] for j, vector in received.items()}
        mix_(y, 1.0 - sum(weights[j] for j in received), weights, trackers)
        for j, reason in lost.items():
            flow = self._flows[j]
            flow.missed += reason != OUTLIER  # an outlier shows that the neighbour is running
            if reason == "restarted" or flow.missed == MAX_MISSED_ROUNDS:
                y.sub_(flow.z)
                flow.z.zero_()
                flow.count = 0

    def _step(self, plan: RoundPlan, done: Accumulated) -> None:
        """Compute y_i <- y_i + g_i(k) - g_i(k-1), and make an optimizer step with y_i."""
        state, tracker = self.state, self.tracker
        state.end_round(plan.round)
        direction = scaled(done.grad_sum, self.contribution_scale(done)) if len(done.grad_sum) else zeros(len(self._x))
        g = direction[: tracker.numel()]
        if done.num_samples:
            state.prepare_gradient(direction)
            if state.weighting == "relative":  # a late pass stays in the tracker for as many rounds as it took
                g.mul_(state.relative_weight(done.num_samples) / max(min(done.staleness, default=1), 1))
        if done.num_samples or state.is_withholding:
            on_host = g.cpu()
            tracker.add_(on_host).sub_(self.gradient)
            self.gradient.copy_(on_host)
        g.copy_(tracker)
        if not state.is_withholding and (done.num_samples or tracker.any()):  # its learning rate may be the fault
            state.optimizer.step(direction, state.samples_clock)
