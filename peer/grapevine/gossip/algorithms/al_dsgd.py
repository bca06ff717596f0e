"""AL-DSGD: adjacent leader decentralized SGD (He, Wang, Choromanska 2024, arXiv 2405.11389). Each peer averages its model with those of its
neighbours, as in D-PSGD, and also moves it towards the models of two leaders.

After its own step, peer i chooses two leaders among itself and its neighbours of the round: b has the smallest training loss, and h has the
largest degree (number of neighbours).

    x_i      = x_i(k) - lr * g_i(k)                          at every peer, which then sends x_i, its loss and its degree
    y        = (1 - c1 - c2) sum_j W_ij x_j + c1 x_b + c2 x_h      c1 = 0.3, c2 = 0.1
    x_i(k+1) = y - p1 (y - x_b) - p2 (y - x_h)                     p1 = p2 = 0.2

The graph alternates between three copies. In the second and third copy, the peers have other, randomly chosen places. So no peer has a
place with few neighbours all the time. Each peer also exchanges with more different peers, but not with more in a round. Links to the
neighbours in all three copies stay open.

The loss of a single batch is too noisy to choose a leader, so each peer smooths it: l <- 0.9 l + 0.1 (mean loss of the round's samples). If
several peers have equal values, a peer prefers itself, and then the lowest id. On a regular graph, h is therefore i itself. A peer that has
not finished any samples yet has an infinite loss.

x_i(k+1) is a convex combination of the sent models if no W_ij is negative. But the weights are not doubly stochastic, so the mean of all
models is not preserved (`keeps_mean`). It moves towards the leaders. If peers have different data, the peer with the easiest data may have
the smallest loss.

Peers send the result of their own step, so they can't exchange models while they compute the gradient. Each peer sends [x_i | loss |
degree], d + 2 float32 values, to each neighbour per round. Memory in addition to D-PSGD: this vector.
"""

import math
from collections.abc import Mapping
from typing import Final

from torch import Tensor

from grapevine.gossip.core.algorithm import (
    Algorithm,
    PeerState,
    RoundGenerator,
    ScheduleOptions,
    Update,
    mix_,
    mixing_weights,
    zeros,
)
from grapevine.gossip.core.effects import Accumulate, Accumulated, Exchange, Inbox
from grapevine.gossip.core.outliers import CORRUPT
from grapevine.gossip.mixing.gossip_round import local_step
from grapevine.system.limits import MAX_PEERS
from grapevine_topology import AlternatingSchedule, FixedSchedule, RoundPlan, Schedule, Topology, stable_seed

BEST_WEIGHT: Final = 0.3
HUB_WEIGHT: Final = 0.1
BEST_FORCE = HUB_FORCE = 0.2
SMOOTHING: Final = 0.9
NUM_GRAPHS: Final = 3


class ALDSGD(Algorithm):
    name = "al-dsgd"
    supports_healing = True
    supports_growth = True
    sends_after_close = True
    keeps_mean = False
    saved_attributes = ("loss",)

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self._payload = zeros(state.params.numel() + 2)
        self._sent_model, self._header = self._payload[:-2], self._payload[-2:]
        self.loss = math.inf

    @classmethod
    def make_schedule(cls, options: ScheduleOptions) -> Schedule:
        return AlternatingSchedule(tuple(FixedSchedule(graph) for graph in relabelled_graphs(options)))

    def catch_up_rate(self) -> float:
        return (1.0 - BEST_FORCE - HUB_FORCE) * (1.0 - BEST_WEIGHT - HUB_WEIGHT)  # if it is its own leader

    def round(self, plan: RoundPlan) -> RoundGenerator:
        done: Accumulated = yield Accumulate()
        local_step(self, plan, done)
        self._update_loss(done)
        if not plan.neighbors:
            return Update(done)

        self._sent_model.copy_(self.state.params)
        self._header[0], self._header[1] = self.loss, len(plan.neighbors)
        inbox: Inbox = yield Exchange.swap(plan.neighbors, self._payload)
        vectors, lost = self.outliers.filter_inbox(self.state.params, self._valid_models(inbox))
        weights = self.weights(plan, {j: inbox.vectors[j] for j in vectors})
        mix_(self.state.params, weights.pop(plan.peer), weights, vectors)
        return Update(done, lost, len(vectors), self.outliers.distance())

    def weights(self, plan: RoundPlan, received: Mapping[int, Tensor]) -> dict[int, float]:
        """Return the weights of the own model and the received ones, with those of the leaders. received[j]: [x_j | loss | degree]."""
        i = plan.peer
        self_weight, weights = mixing_weights(plan, received)
        headers = {j: (float(vector[-2]), float(vector[-1])) for j, vector in {**received, i: self._payload}.items()}
        headers = {j: each for j, each in headers.items() if j == i or weights[j]}  # an old model has the weight 0
        best = min(headers, key=lambda j: (headers[j][0], j != i, j))
        hub = min(headers, key=lambda j: (-headers[j][1], j != i, j))
        remaining = 1.0 - BEST_FORCE - HUB_FORCE
        weights_of_models = {
            j: remaining * (1.0 - BEST_WEIGHT - HUB_WEIGHT) * w for j, w in {**weights, i: self_weight}.items()
        }
        weights_of_models[best] += remaining * BEST_WEIGHT + BEST_FORCE
        weights_of_models[hub] += remaining * HUB_WEIGHT + HUB_FORCE
        return weights_of_models

    def _update_loss(self, done: Accumulated) -> None:
        if done.num_samples:
            mean = done.loss_sum / done.num_samples
            self.loss = mean if math.isinf(self.loss) else SMOOTHING * self.loss + (1.0 - SMOOTHING) * mean

    def _valid_models(self, inbox: Inbox) -> Inbox:
        """Return the received models [d]. Both ends drop an exchange if the loss or the degree is invalid in one of its two messages."""
        is_valid = self._is_valid_header(self._payload)
        models = {j: sent[:-2] for j, sent in inbox.vectors.items() if is_valid and self._is_valid_header(sent)}
        return Inbox(models, {**inbox.lost, **dict.fromkeys(inbox.vectors.keys() - models.keys(), CORRUPT)})

    def _is_valid_header(self, payload: Tensor) -> bool:
        loss, degree = payload[-2:].tolist()
        return bool(loss > -math.inf and 1 <= degree < MAX_PEERS)


def relabelled_graphs(options: ScheduleOptions) -> list[Topology]:
    """Return the graph of the peers, and two copies in which the peers have other places. The algorithm uses them in turn."""
    graph = options.topology
    return [graph, *(graph.relabelled(stable_seed(options.seed, "al-dsgd", copy)) for copy in range(1, NUM_GRAPHS))]
